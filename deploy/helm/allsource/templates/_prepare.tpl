{{/*
Every template includes this first. It removes null values, and stores what the namespace holds in `.Found`.
In `helm template`, all of that is empty.

  statefulSet  the running StatefulSet
  pods         its pods
  ready        those that are ready and not deleted
  claims       the numbers of the pods whose volumes exist, if an install might conflict with them
  record       the annotations of the StatefulSet and of the ConfigMap that outlives it, if the volumes exist

An account may lack the right to list claims, so an install does that only if it has a reason. Volumes may
have no record, but the generated Secret outlives an uninstall too.
*/}}
{{- define "allsource.prepare" -}}
{{- if not .Found -}}
  {{- include "allsource.removeNulls" .Values -}}
  {{- $name := include "allsource.name" . -}}
  {{- $namespace := .Release.Namespace -}}
  {{- $running := lookup "apps/v1" "StatefulSet" $namespace $name -}}
  {{- $pods := list -}}
  {{- $ready := list -}}
  {{- range until (dig "spec" "replicas" 0 $running | int) -}}
    {{- with $pod := lookup "v1" "Pod" $namespace (printf "%s-%d" $name .) -}}
      {{- $pods = append $pods $pod -}}
      {{- range dig "status" "conditions" list $pod -}}
        {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) -}}
          {{- $ready = append $ready $pod -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $kept := lookup "v1" "ConfigMap" $namespace $name | dig "metadata" "annotations" dict -}}
  {{- $claims := list -}}
  {{- $hadMore := gt (get $kept "allsource/replicas" | int) (int .Values.replicas) -}}
  {{- if not (or $running $kept .Values.existingSecret) -}}
    {{- $hadMore = lookup "v1" "Secret" $namespace $name -}}
  {{- end -}}
  {{- $losesPods := and $hadMore (ne (int .Values.replicas) (int .Values.scaleDownTo)) -}}
  {{- $losesProcesses := and (get $kept "allsource/processes" | int) (not (int .Values.processes)) -}}
  {{- $restores := or (get $kept "allsource/restore") (.Values.restore | default dict).source -}}
  {{- if and (not $running) (or $losesPods $losesProcesses $restores) -}}
    {{- range (lookup "v1" "PersistentVolumeClaim" $namespace "").items -}}
      {{- if and (regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name) (not .metadata.deletionTimestamp) -}}
        {{- $claims = append $claims (splitList "-" .metadata.name | last | atoi) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- $record := dict -}}
  {{- if or $running $claims -}}
    {{- $record = merge $record (dig "metadata" "annotations" dict $running) $kept -}}
  {{- end -}}
  {{- $_ := set . "Found" (dict "statefulSet" $running "pods" $pods "ready" $ready "claims" $claims "record" $record) -}}
{{- end -}}
{{- end -}}

{{/* A null deletes a default. `--reuse-values` then repeats the null, which has nothing left to delete. */}}
{{- define "allsource.removeNulls" -}}
{{- range $key, $value := . -}}
  {{- if kindIs "invalid" $value -}}
    {{- $_ := unset $ $key -}}
  {{- else if kindIs "map" $value -}}
    {{- include "allsource.removeNulls" $value -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The name of the ConfigMap that a pod mounts. */}}
{{- define "allsource.configMapOf" -}}
{{- range .spec.volumes -}}
  {{- if eq .name "config" -}}{{ .configMap.name }}{{- end -}}
{{- end -}}
{{- end -}}
