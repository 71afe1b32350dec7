{{- include "allsource.prepare" . -}}
{{- $monitor := .Values.serviceMonitor | default dict -}}
{{- if $monitor.enabled -}}
{{- $name := include "allsource.name" . -}}
{{- if and (include "allsource.usersSecret" .) (not $monitor.existingSecret) -}}
  {{- fail "Prometheus needs an access token with the role ops. Set serviceMonitor.existingSecret." -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (include "allsource.labels" . | fromYaml) ($monitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  # The alert rules expect the job `allsource`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "allsource.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    {{- range until (max 1 (int .Values.processes) | int) }}
    {{- $suffix := ternary "" (printf "-%d" (add1 .)) (eq . 0) }}
    - port: http{{ $suffix }}
      scheme: {{ include "allsource.scheme" $ | lower }}
      # The default, the pod's address, changes at each restart.
      # The API server would add a missing action, which Argo CD then reports as a difference.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
          replacement: "{{ $.Release.Namespace }}/${1}{{ $suffix }}"
      {{- with $.Values.tls.existingSecret }}
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ quote . }}, key: nodes-ca.pem}
      {{- end }}
      {{- with $monitor.existingSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
    {{- end }}
{{- end }}
