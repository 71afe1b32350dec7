{{- $name := include "allsource.name" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
data:
  allsource.yaml: |
    {{- include "allsource.settings" . | nindent 4 }}
    nodes:
    {{- range until (int .Values.replicas) }}
    - id: {{ $name }}-{{ . }}
      host: {{ $name }}-{{ . }}.{{ $name }}-nodes.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
      port: 7101
      http_port: 8101
      data_dir: /var/lib/allsource/data
    {{- end }}
