# For etcd clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "raft-kv.members" . | nindent 4 }}
  ports:
    - name: etcd
      port: 2379
      targetPort: etcd
---
# Gives each member a name, also before it is ready. For members, `raft-kv` commands and Prometheus.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "raft-kv.name" . }}-members
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raft-kv.members" . | nindent 4 }}
  ports:
    - name: members
      port: 2380
      protocol: UDP
      targetPort: members
    - name: metrics
      port: 2381
      targetPort: metrics
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raft-kv.members" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Other members, and the job that removes members.
    - from:
        - podSelector:
            matchLabels:
              {{- include "raft-kv.selector" . | nindent 14 }}
      ports:
        - port: members
          protocol: UDP
    - from:
        {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      ports:
        - port: etcd
        # For `raft-kv` commands.
        - port: members
          protocol: UDP
    # Probes and Prometheus.
    - ports:
        - port: metrics
{{- end }}
