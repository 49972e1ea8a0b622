{{- if .Values.backup.keySecret }}
{{- $name := printf "%s-backup" (include "raft-kv.name" .) }}
{{- if not .Values.backup.url }}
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
{{- end }}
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
            - {{ .Values.backup.url | default "/backup" | trimSuffix "/" }}/{{ .Values.settings | dig "data-dir" "data" | base }}
            - --key-file=/etc/raft-kv/backup/key
            - --keep={{ .Values.backup.keep }}
            - --endpoints={{ include "raft-kv.endpoints" . }}
            - --cert-dir=/run/raft-kv/admin
          {{- with .Values.backup.environmentSecret }}
          envFrom:
            - secretRef:
                name: {{ . }}
          {{- end }}
          {{- if .Values.backup.caConfigMap }}
          env:
            - name: SSL_CERT_FILE
              value: /etc/raft-kv/storage-ca/ca.crt
          {{- end }}
          resources:
            {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts:
            - name: key
              mountPath: /etc/raft-kv/backup
              readOnly: true
            - name: certificate
              mountPath: /run/raft-kv
            {{- if .Values.backup.caConfigMap }}
            - name: storage-ca
              mountPath: /etc/raft-kv/storage-ca
              readOnly: true
            {{- end }}
            {{- if not .Values.backup.url }}
            - name: archive
              mountPath: /backup
            {{- end }}
      volumes:
        {{- include "raft-kv.enrollVolumes" . | nindent 8 }}
        - name: key
          secret:
            secretName: {{ .Values.backup.keySecret }}
            defaultMode: 0440
        {{- with .Values.backup.caConfigMap }}
        - name: storage-ca
          configMap:
            name: {{ . }}
        {{- end }}
        {{- if not .Values.backup.url }}
        - name: archive
          persistentVolumeClaim:
            claimName: {{ $name }}
        {{- end }}
{{- end }}
