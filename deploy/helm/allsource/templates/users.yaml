{{- include "allsource.prepare" . -}}
{{- if .Values.users.file -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "allsource.usersSecret" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
data:
  users.yaml: {{ b64enc .Values.users.file | quote }}
{{- end }}
