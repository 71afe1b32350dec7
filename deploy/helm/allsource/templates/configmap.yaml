{{- include "allsource.prepare" . -}}
{{- $name := include "allsource.name" . -}}
{{- $file := include "allsource.configFile" . -}}
{{- /*
The pods that a rollout has not reached keep their file. Those ConfigMaps stay in the release, because Helm 3
cannot roll back to an object that it has only been told to keep.
*/ -}}
{{- $files := dict (include "allsource.configMapName" .) $file -}}
{{- $kept := list -}}
{{- range .Found.pods -}}
  {{- $kept = append $kept (include "allsource.configMapOf" .) -}}
{{- end -}}
{{- /* Nor can it roll back from a refused upgrade that would have removed one. */ -}}
{{- if and (.Values.upgradeCheck | default dict).enabled .Found.pods -}}
  {{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items -}}
    {{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" . -}}
    {{- if and (eq $release $.Release.Name) (regexMatch (printf "^%s-[0-9a-f]{10}$" $name) .metadata.name) -}}
      {{- $kept = append $kept .metadata.name -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $mounted := $kept -}}
  {{- if not (hasKey $files $mounted) -}}
    {{- with lookup "v1" "ConfigMap" $.Release.Namespace $mounted | dig "data" "allsource.yaml" "" -}}
      {{- $_ := set $files $mounted (trimSuffix "\n" .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $mounted, $content := $files }}
# A file that pods mount. Other settings make another ConfigMap, which a pod gets at its own turn.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $mounted }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" $ | nindent 4 }}
  annotations:
    # `helm template` does not see the running pods.
    argocd.argoproj.io/sync-options: Prune=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
data:
  allsource.yaml: |
    {{- $content | nindent 4 }}
---
{{- end }}
# A copy of the file for operators. The annotations describe the volumes to a later `helm install`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    allsource/replicas: {{ int .Values.replicas | quote }}
    allsource/processes: {{ int .Values.processes | quote }}
    allsource/restore: {{ include "allsource.restoreId" . | quote }}
data:
  allsource.yaml: |
    {{- $file | nindent 4 }}
