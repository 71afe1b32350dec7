{{- include "allsource.prepare" . -}}
{{- if not .Values.existingSecret -}}
{{- $name := include "allsource.name" . -}}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive `helm uninstall`, and so does the Secret.
    helm.sh/resource-policy: keep
data:
  {{- range list "secret" "client-secret" }}
  {{ . }}: {{ get $stored . | default (randAlphaNum 43 | b64enc) | quote }}
  {{- end }}
{{- end }}
