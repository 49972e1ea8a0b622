# A restarted pod reads the current list. A change of it restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raft-kv.name" . }}-members
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
data:
  join: {{ include "raft-kv.endpoints" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "raft-kv.name" . }}-members
  replicas: {{ .Values.replicaCount }}
  # The members of a new cluster wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "raft-kv.members" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raft-kv.members" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raft-kv.pod" . | nindent 6 }}
      # To transfer leadership and to flush the data.
      terminationGracePeriodSeconds: 90
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "raft-kv.members" . | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "raft-kv.members" . | nindent 14 }}
      containers:
        - name: raft-kv
          {{- include "raft-kv.container" . | nindent 10 }}
          args: [start]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: RAFT_KV_JOIN
              valueFrom:
                configMapKeyRef:
                  name: {{ include "raft-kv.name" . }}-members
                  key: join
            {{- $settings := dict
              "name" "$(POD_NAME)"
              "data-dir" "/var/lib/raft-kv/data"
              "advertise-addr" (printf "$(POD_NAME).%s:2380" (include "raft-kv.domain" .))
              "advertise-etcd-addr" (printf "%s.%s.svc:2379" (include "raft-kv.name" .) .Release.Namespace)
              "metrics-addr" "0.0.0.0:2381"
              "token-file" "/etc/raft-kv/token/token"
            }}
            {{- if .Values.certificateSecret }}
            {{- $_ := set $settings "client-ca" "/etc/raft-kv/certificate/ca.crt" }}
            {{- $_ := set $settings "etcd-cert" "/etc/raft-kv/certificate/tls.crt" }}
            {{- $_ := set $settings "etcd-key" "/etc/raft-kv/certificate/tls.key" }}
            {{- end }}
            {{- range $name, $value := merge (deepCopy .Values.settings) $settings }}
            - name: RAFT_KV_{{ $name | upper | replace "-" "_" }}
              value: {{ $value | quote }}
            {{- end }}
          ports:
            - name: etcd
              containerPort: 2379
            - name: members
              containerPort: 2380
              protocol: UDP
            - name: metrics
              containerPort: 2381
          # A member that waits for others or for its unlock key is live, but not ready.
          livenessProbe:
            httpGet:
              path: /livez
              port: metrics
            timeoutSeconds: 5
            failureThreshold: 8
          readinessProbe:
            httpGet:
              path: /readyz
              port: metrics
            timeoutSeconds: 5
            periodSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            # The member creates its directory in the volume, because the volume itself belongs to root.
            - name: data
              mountPath: /var/lib/raft-kv
            {{- $secrets := dict "token" (include "raft-kv.tokenSecret" .) }}
            {{- with .Values.certificateSecret }}
            {{- $_ := set $secrets "certificate" . }}
            {{- end }}
            {{- $secrets = merge (deepCopy .Values.secrets) $secrets }}
            {{- range $name, $secret := $secrets }}
            - name: {{ $name }}
              mountPath: /etc/raft-kv/{{ $name }}
              readOnly: true
            {{- end }}
      volumes:
        {{- range $name, $secret := $secrets }}
        - name: {{ $name }}
          secret:
            secretName: {{ $secret }}
            defaultMode: 0440
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "raft-kv.selector" . | nindent 10 }}
      spec:
        {{- include "raft-kv.claim" .Values.storage | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raft-kv.members" . | nindent 6 }}
