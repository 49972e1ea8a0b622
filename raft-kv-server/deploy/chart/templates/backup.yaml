{{- if .Values.backup.keySecret }}
{{- $name := printf "%s-backup" (include "raft-kv.name" .) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  {{- include "raft-kv.claim" .Values.backup | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  replicas: 1
  strategy:
    # Only one pod can use the volume.
    type: Recreate
  selector:
    matchLabels:
      {{- include "raft-kv.selector" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    metadata:
      labels:
        {{- include "raft-kv.selector" . | nindent 8 }}
        app.kubernetes.io/component: backup
    spec:
      {{- include "raft-kv.pod" . | nindent 6 }}
      initContainers:
        {{- include "raft-kv.enroll" . | nindent 8 }}
      containers:
        - name: archive
          {{- include "raft-kv.container" . | nindent 10 }}
          args:
            - backup
            - archive
            # A restored cluster has another data directory, and needs another archive, too.
            - /backup/{{ .Values.settings | dig "data-dir" "data" | base }}
            - --key-file=/etc/raft-kv/backup/key
            - --keep={{ .Values.backup.keep }}
            - --endpoints={{ include "raft-kv.endpoints" . }}
            - --cert-dir=/run/raft-kv/admin
          volumeMounts:
            - name: key
              mountPath: /etc/raft-kv/backup
              readOnly: true
            - name: certificate
              mountPath: /run/raft-kv
            - name: archive
              mountPath: /backup
      volumes:
        {{- include "raft-kv.enrollVolumes" . | nindent 8 }}
        - name: key
          secret:
            secretName: {{ .Values.backup.keySecret }}
            defaultMode: 0440
        - name: archive
          persistentVolumeClaim:
            claimName: {{ $name }}
{{- end }}
