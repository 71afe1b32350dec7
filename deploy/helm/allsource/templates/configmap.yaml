{{- include "allsource.prepare" . -}}
{{- $name := include "allsource.name" . -}}
{{- $file := include "allsource.configFile" . -}}
# The file that the pods mount. Other settings make another ConfigMap, which a pod gets at its own turn.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "allsource.configMapName" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
  annotations:
    # The pods that a rollout has not reached still need it.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
data:
  allsource.yaml: |
    {{- $file | nindent 4 }}
---
{{- /* The pods of the charts up to 0.11 mount this one, so it stays as it is while one of them exists. */}}
{{- range .Found.pods }}
  {{- if eq (include "allsource.configMapOf" .) $name }}
    {{- $file = dig "data" "allsource.yaml" $file $.Found.configMap | trimSuffix "\n" }}
  {{- end }}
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
