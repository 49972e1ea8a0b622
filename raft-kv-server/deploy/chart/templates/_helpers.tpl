{{- /*
The name of all objects: the release, with the name of the chart unless it contains that. With the
longest suffix, it must not exceed 63 characters.
*/}}
{{- define "raft-kv.name" -}}
{{- $name := contains .Chart.Name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) }}
{{- $name | trunc 48 | trimSuffix "-" }}
{{- end }}

{{- /* The members that this upgrade removes, the last one first. */}}
{{- define "raft-kv.surplus" -}}
{{- $name := include "raft-kv.name" . }}
{{- $before := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- range untilStep (sub $before 1 | int) (sub .Values.replicaCount 1 | int) -1 }} {{ $name }}-{{ . }}{{ end }}
{{- end }}

{{- define "raft-kv.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "raft-kv.labels" -}}
{{ include "raft-kv.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* The labels that select the members' pods, but not those of jobs. */}}
{{- define "raft-kv.members" -}}
{{ include "raft-kv.selector" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "raft-kv.tokenSecret" -}}
{{ .Values.tokenSecret | default (printf "%s-token" (include "raft-kv.name" .)) }}
{{- end }}

{{- /* The domain in which each pod has its own name. */}}
{{- define "raft-kv.domain" -}}
{{ include "raft-kv.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The addresses of all members, in the order of their pods. */}}
{{- define "raft-kv.endpoints" -}}
{{- $endpoints := list }}
{{- range until (int .Values.replicaCount) }}
{{- $endpoints = printf "%s-%d.%s:2380" (include "raft-kv.name" $) . (include "raft-kv.domain" $) | append $endpoints }}
{{- end }}
{{- join "," $endpoints }}
{{- end }}

{{- /* What the claims of volumes have in common. The context is `storage` or `backup`. */}}
{{- define "raft-kv.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClassName }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}

{{- /* What all pods have in common. */}}
{{- define "raft-kv.pod" -}}
serviceAccountName: {{ include "raft-kv.name" . }}
automountServiceAccountToken: false
# Their variables would look like settings.
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- end }}

{{- /* What all containers have in common. */}}
{{- define "raft-kv.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{- /* The init container for `raft-kv` commands with `--cert-dir=/run/raft-kv/admin`. */}}
{{- define "raft-kv.enroll" -}}
- name: enroll
  {{- include "raft-kv.container" . | nindent 2 }}
  args:
    - enroll
    - --token-file=/etc/raft-kv/token/token
    - --endpoints={{ include "raft-kv.endpoints" . }}
    - --name={{ include "raft-kv.name" . }}-admin
    - --out=/run/raft-kv/admin
    {{- with index .Values.settings "unlock-key-file" }}
    - --unlock-key-file={{ . }}
    {{- end }}
  volumeMounts:
    {{- if .Values.secrets.unlock }}
    - name: unlock
      mountPath: /etc/raft-kv/unlock
      readOnly: true
    {{- end }}
    - name: token
      mountPath: /etc/raft-kv/token
      readOnly: true
    - name: certificate
      mountPath: /run/raft-kv
{{- end }}

{{- /* The volumes of that init container. */}}
{{- define "raft-kv.enrollVolumes" -}}
- name: token
  secret:
    secretName: {{ include "raft-kv.tokenSecret" . }}
    defaultMode: 0440
{{- with .Values.secrets.unlock }}
- name: unlock
  secret:
    secretName: {{ . }}
    defaultMode: 0440
{{- end }}
- name: certificate
  emptyDir:
    medium: Memory
{{- end }}
