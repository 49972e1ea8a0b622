{{- /* Runs before an upgrade with fewer members, while the pods of all members still run. */}}
{{- $name := include "raft-kv.name" . }}
{{- $surplus := include "raft-kv.surplus" . | splitList " " | compact }}
{{- if $surplus }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-remove-members
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  # If Helm has given up, no member may be removed any more. Helm waits for five minutes.
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels:
        {{- include "raft-kv.selector" . | nindent 8 }}
        app.kubernetes.io/component: remove-members
        # The sidecars of service meshes would keep the pod running.
        sidecar.istio.io/inject: "false"
      annotations:
        linkerd.io/inject: disabled
    spec:
      # The pods and logs of failed attempts stay.
      restartPolicy: Never
      {{- include "raft-kv.pod" . | nindent 6 }}
      initContainers:
        {{- include "raft-kv.enroll" . | nindent 8 }}
      containers:
        - name: remove-members
          {{- include "raft-kv.container" . | nindent 10 }}
          args:
            - member
            - rm
            {{- range $surplus }}
            - {{ . }}
            {{- end }}
            - --force
            - --if-exists
            - --endpoints={{ include "raft-kv.endpoints" . }}
            - --cert-dir=/run/raft-kv/admin
          volumeMounts:
            - name: certificate
              mountPath: /run/raft-kv
      volumes:
        {{- include "raft-kv.enrollVolumes" . | nindent 8 }}
{{- end }}
