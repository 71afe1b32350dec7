{{- $name := include "allsource.name" . -}}
{{- $zones := .Values.zones | default list -}}
{{- if and $zones (lt (len $zones) (int .Values.replicas)) -}}
  {{- fail (printf "zones has %d entries, but replicas is %d. Name the zone of each pod." (len $zones) (int .Values.replicas)) -}}
{{- end -}}
{{- if gt (mul .Values.replicas (int .Values.processes)) 64 -}}
  {{- fail "A cluster has at most 64 nodes. Lower replicas or processes." -}}
{{- end -}}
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
      {{- if $zones }}
      zone: {{ index $zones . | quote }}
      {{- end }}
      port: 7101
      http_port: 8101
      data_dir: /var/lib/allsource/data
      {{- with int $.Values.processes }}
      processes: {{ . }}
      {{- end }}
    {{- end }}
