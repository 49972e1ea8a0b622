{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- merge (deepCopy .Values.monitoring.labels) (include "raft-kv.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "raft-kv.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
      relabelings:
        # Alerts and dashboards show the job as the name of the cluster. Those of etcd are only for jobs
        # with this word.
        - targetLabel: job
          replacement: etcd-{{ include "raft-kv.name" . }}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raft-kv.name" . }}
  labels:
    {{- merge (deepCopy .Values.monitoring.labels) (include "raft-kv.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
