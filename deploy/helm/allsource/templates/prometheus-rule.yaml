{{- include "allsource.prepare" . -}}
{{- /* files/alerts.yaml is a checked copy of deploy/prometheus/alerts.yaml. A link would break a copied chart. */ -}}
{{- $rule := .Values.prometheusRule | default dict -}}
{{- if $rule.enabled -}}
{{- if not (.Values.serviceMonitor | default dict).enabled -}}
  {{- fail "The rules of prometheusRule select what the ServiceMonitor scrapes. Set serviceMonitor.enabled." -}}
{{- end -}}
{{- $name := include "allsource.name" . -}}
{{- $groups := (.Files.Get "files/alerts.yaml" | fromYaml).groups -}}
{{- /*
The Prometheus Operator gives each target the labels `namespace` and `service`. Each selector gets them, so
that a rule reads only this release. So does each alert, because an aggregation drops them.
*/ -}}
{{- $own := dict "namespace" .Release.Namespace "service" (printf "%s-nodes" $name) -}}
{{- $selector := printf "${1}{namespace=%q,service=%q}" $own.namespace $own.service -}}
{{- range $groups -}}
  {{- range .rules -}}
    {{- $_ := set . "expr" (regexReplaceAll `\b(allsource_\w+|up|ALERTS)\b` .expr $selector | replace "}{" ",") -}}
    {{- $_ := set . "labels" (merge .labels $own) -}}
  {{- end -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- merge (include "allsource.labels" . | fromYaml) ($rule.labels | default dict) | toYaml | nindent 4 }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
