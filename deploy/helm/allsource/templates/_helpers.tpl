{{/* The name of the StatefulSet. Kubernetes appends 11 characters to it in a label of at most 63. */}}
{{- define "allsource.name" -}}
{{- $name := ternary .Release.Name (printf "%s-allsource" .Release.Name) (contains "allsource" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "allsource.selector" -}}
app.kubernetes.io/name: allsource
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "allsource.labels" -}}
{{ include "allsource.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{- define "allsource.secretName" -}}
{{ .Values.existingSecret | default (include "allsource.name" .) }}
{{- end -}}

{{/* The Secret with the users file. Empty if the cluster has no users. */}}
{{- define "allsource.usersSecret" -}}
{{- if and .Values.users.file .Values.users.existingSecret -}}
  {{- fail "Set only one of users.file and users.existingSecret. Set the other to an empty string." -}}
{{- else if .Values.users.file -}}
  {{- include "allsource.name" . }}-users-file
{{- else -}}
  {{- .Values.users.existingSecret | default "" -}}
{{- end -}}
{{- end -}}

{{/* The config file without `nodes`. Pods restart when this changes, and so not when `replicas` does. */}}
{{- define "allsource.settings" -}}
{{- $name := include "allsource.name" . -}}
{{- if not (or .Values.insecure (and .Values.tls.existingSecret (include "allsource.usersSecret" .))) -}}
  {{- fail "Set tls.existingSecret and users.existingSecret or users.file, or set insecure=true to run without them." -}}
{{- end -}}
{{- range $key, $instead := dict "nodes" "replicas" "secret" "existingSecret" "client_secret" "existingSecret" "insecure" "insecure" -}}
  {{- if hasKey $.Values.config $key -}}
    {{- fail (printf "The chart sets config.%s. Use the value %s instead." $key $instead) -}}
  {{- end -}}
{{- end -}}
{{- if dig "http" "allowed_hosts" "" .Values.config -}}
  {{- fail "The chart sets config.http.allowed_hosts. Use the value allowedHosts instead." -}}
{{- end -}}
{{- range $section := list .Values.config .Values.config.limits .Values.config.scavenge -}}
  {{- range $key, $value := $section -}}
    {{- if and (regexMatch "_(after|interval|timeout|wait|window)$" $key) (regexMatch "^[1-9][0-9_.e+]*$" (toString $value)) -}}
      {{- fail (printf "The setting %s in config needs a unit: ms, s, m, h or d. A node does not start without it." $key) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $hosts := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
{{- $settings := dict
    "cluster_name" $name
    "secret" (dict "env" "ALLSOURCE_CLUSTER_SECRET")
    "insecure" .Values.insecure
    "listen" "::"
    "http" (dict "allowed_hosts" (concat $hosts .Values.allowedHosts | join ", ")) -}}
{{- with include "allsource.restoreId" . -}}
  {{- $_ := set $settings "cluster_id" . -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
  {{- $tls := dict "cert" "../tls/{node}.pem" "key" "../tls/{node}.key" "peer_ca" "../tls/nodes-ca.pem" -}}
  {{- if .Values.tls.clientCertificates -}}
    {{- $_ := set $tls "ca" "../tls/clients-ca.pem" -}}
  {{- end -}}
  {{- $_ := set $settings "tls" $tls -}}
{{- end -}}
{{- if include "allsource.usersSecret" . -}}
  {{- $_ := set $settings "auth" (dict "users_file" "../users/users.yaml") -}}
{{- end -}}
{{- mergeOverwrite $settings (deepCopy .Values.config) | toYaml -}}
{{- end -}}

{{- define "allsource.configFile" -}}
{{- $name := include "allsource.name" . -}}
{{- $zones := .Values.zones | default list -}}
{{- if and $zones (lt (len $zones) (int .Values.replicas)) -}}
  {{- fail (printf "zones has %d entries, but replicas is %d. Name the zone of each pod." (len $zones) (int .Values.replicas)) -}}
{{- end -}}
{{- if gt (mul .Values.replicas (int .Values.processes)) 64 -}}
  {{- fail "A cluster has at most 64 nodes. Lower replicas or processes." -}}
{{- end -}}
{{- include "allsource.settings" . }}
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
{{- end -}}

{{/* The ConfigMap that the pods mount. `replicas` and `zones` change its content, and all else its name. */}}
{{- define "allsource.configMapName" -}}
{{ include "allsource.name" . }}-{{ list (include "allsource.settings" .) (int .Values.processes) | toJson | sha256sum | trunc 10 }}
{{- end -}}

{{- define "allsource.scheme" -}}
{{ if .Values.tls.existingSecret }}HTTPS{{ else }}HTTP{{ end }}
{{- end -}}

{{/*
Takes the root context, a path and how many nodes to ask. The kubelet asks only one port, so several nodes
need a program. Neither verifies the certificate.
*/}}
{{- define "allsource.probe" -}}
{{- $root := index . 0 -}}
{{- $scheme := include "allsource.scheme" $root -}}
{{- if gt (index . 2) 1 -}}
exec:
  command: {{ list "python" "-I" "-S" "-c" ($root.Files.Get "files/probe.py") $scheme (index . 1) (index . 2 | toString) | toJson }}
{{- else -}}
httpGet:
  path: {{ index . 1 | quote }}
  port: http
  scheme: {{ $scheme }}
{{- end }}
timeoutSeconds: 5
{{- end -}}
