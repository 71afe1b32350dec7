{{- /*
A pod that is recreated ahead of its turn gets the new template. So the new image first checks the new config
file, before Helm changes anything. Without a ready pod there is no quorum to protect.
The check needs rights and quota that the nodes do not, so it can be turned off.
*/ -}}
{{- include "allsource.prepare" . -}}
{{- if and (.Values.upgradeCheck | default dict).enabled .Found.ready -}}
{{- $name := include "allsource.name" . -}}
{{- /* `config check` only warns of missing files. Those of new pods may follow later. */ -}}
{{- $settings := include "allsource.settings" . | fromYaml -}}
{{- $files := list -}}
{{- range $file := append (pick ($settings.tls | default dict) "cert" "key" "peer_ca" "ca" | values) ($settings.auth | default dict).users_file -}}
  {{- if and $file (kindIs "string" $file) -}}
    {{- range until (min $.Values.replicas $.Found.statefulSet.spec.replicas | int) -}}
      {{- $pod := printf "%s-%d" $name . -}}
      {{- range until (max 1 (int $.Values.processes) | int) -}}
        {{- $files = append $files (replace "{node}" (ternary $pod (printf "%s-%d" $pod (add1 .)) (eq . 0)) $file) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $users := .Values.users.existingSecret -}}
{{- if .Values.users.file -}}
{{- /* The release's own Secret still has the old file, or does not exist yet. */ -}}
{{- $users = printf "%s-check" $name -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $users }}
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  users.yaml: {{ b64enc .Values.users.file | quote }}
---
{{ end -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.taskLabels" (list . "check") | nindent 4 }}
  annotations:
    # A refused upgrade leaves a revision, which `helm rollback` may choose.
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    linkerd.io/inject: disabled
    allsource/config: {{ include "allsource.configFile" . | toJson }}
spec:
  restartPolicy: Never
  # Helm may not wait for the deletion of an earlier check.
  terminationGracePeriodSeconds: 0
  {{- include "allsource.taskSpec" . | nindent 2 }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  containers:
    - name: check
      {{- include "allsource.image" . | nindent 6 }}
      command:
        - tini
        - --
        - sh
        - -ec
        - allsource config check "$ALLSOURCE_CONFIG" >/dev/null; cd /etc/allsource/config; ls -L "$@" >/dev/null
        - check
        {{- range uniq $files | sortAlpha }}
        - {{ quote . }}
        {{- end }}
      env:
        {{- if .Values.existingSecret }}
        {{- include "allsource.env" . | nindent 8 }}
        {{- else }}
        - {name: ALLSOURCE_CONFIG, value: /etc/allsource/config/allsource.yaml}
        # A generated secret is valid, and this upgrade may be the one that creates it.
        - {name: ALLSOURCE_CLUSTER_SECRET, value: only-for-this-check-of-the-file}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      resources:
        {{- include "allsource.smallResources" . | nindent 8 }}
      volumeMounts:
        {{- include "allsource.configMounts" . | nindent 8 }}
  volumes:
    {{- include "allsource.ownConfigVolume" . | nindent 4 }}
    {{- include "allsource.secretVolumes" (dict "Values" (dict "tls" .Values.tls "users" (dict "existingSecret" $users))) | nindent 4 }}
{{- end }}
