{{/*
The id of the restored cluster, or nothing if it was not restored. Existing volumes keep theirs, whatever the
values say. It is derived from the request, so that each rendering by `helm template` has the same one.
*/}}
{{- define "allsource.restoreId" -}}
{{- get .Found.record "allsource/restore" | default (include "allsource.requestedRestoreId" .) -}}
{{- end -}}

{{- define "allsource.requestedRestoreId" -}}
{{- $restore := .Values.restore | default dict -}}
{{- if $restore.source -}}
  {{- $request := list .Release.Namespace .Release.Name $restore.source -}}
  {{- regexReplaceAll "^(.{8})(.{4}).(.{3}).(.{3})(.{12}).*" (toJson $request | sha256sum) "${1}-${2}-8${3}-8${4}-${5}" -}}
{{- end -}}
{{- end -}}

{{/* Takes the root context and a part of files/restore.py. */}}
{{- define "allsource.restoreCommand" -}}
{{- $root := index . 0 -}}
{{- list "tini" "--" "python" "-I" "-u" "-c" ($root.Files.Get "files/restore.py") (index . 1) (include "allsource.scheme" $root) | toJson -}}
{{- end -}}

{{- define "allsource.checkRestore" -}}
{{- $name := include "allsource.name" . -}}
{{- $requested := include "allsource.requestedRestoreId" . -}}
{{- $recorded := get .Found.record "allsource/restore" -}}
{{- if and $requested (ne $requested $recorded) (or .Found.statefulSet .Found.claims) -}}
  {{- fail (printf "A restore needs new volumes, but this release has volumes that are not from this restore. To keep their data, leave `restore` as it was. To discard it, run `helm uninstall`, delete the claims data-%s-0 and so on, and run `helm install`." $name) -}}
{{- end -}}
{{- if and $recorded .Found.statefulSet (not .Found.ready) -}}
  {{- range until (int .Found.statefulSet.spec.replicas) -}}
    {{- $job := lookup "batch/v1" "Job" $.Release.Namespace (include "allsource.restoreJobName" (list $ .)) -}}
    {{- if and $job (not (dig "status" "succeeded" 0 $job)) -}}
      {{- fail (printf "The restore has not finished, and an upgrade would end it. See `kubectl logs %s-%d -c restore`. Wait for it, or run `helm uninstall`." $name .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if $requested -}}
  {{- $destination := (.Values.backup | default dict).destination | default "" -}}
  {{- $isSameClaim := or (not .Values.restore.existingClaim) (eq .Values.restore.existingClaim ((.Values.backup | default dict).existingClaim | default "")) -}}
  {{- if and (eq (clean $destination) (splitList " " .Values.restore.source | first | clean)) (or $isSameClaim (hasPrefix "s3:" $destination)) -}}
    {{- fail (printf "The restored cluster is a new one, and cannot add to the backups in restore.source. Set another backup.destination, such as %s-2." (trimSuffix "/" $destination)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Takes the root context and a pod's number. */}}
{{- define "allsource.restoreJobName" -}}
{{ include "allsource.name" (index . 0) }}-restore-{{ index . 1 }}
{{- end -}}
