{{- if not .Values.tokenSecret }}
{{- $name := include "raft-kv.tokenSecret" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- $new := randAlpha 40 | lower | printf "RAFTKV-CLUSTER-%s" | b64enc }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    # The volumes stay as well. A new release with the same name continues with both.
    helm.sh/resource-policy: keep
# Tools that render the chart without access to the cluster can't replace the token by accident.
immutable: true
data:
  token: {{ dig "data" "token" $new $existing }}
{{- end }}
