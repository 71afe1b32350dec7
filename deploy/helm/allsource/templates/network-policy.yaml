{{- include "allsource.prepare" . -}}
{{- $policy := .Values.networkPolicy | default dict -}}
{{- if $policy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "allsource.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "allsource.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The nodes, the release's other pods and the clients. The rule names no ports, because after `processes`
    # was lowered, nodes listen on further ones until the cluster has removed them.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ .Release.Name | quote }}
        {{- range $policy.clients }}
        - {{ toJson . }}
        {{- end }}
    {{- /* An empty `from` would admit everyone. */}}
    {{- with $policy.monitoring }}
    - from: {{ toJson . }}
      ports:
        {{- range until (max 1 (int $.Values.processes) | int) }}
        - port: {{ add 8101 . }}
        {{- end }}
    {{- end }}
{{- end }}
