{{/* The parts that the nodes' pods share with the pods of tasks: the backup, the restore and the check. */}}

{{- define "allsource.image" -}}
image: "{{ required "Set image.repository to where you pushed the image." .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
terminationMessagePolicy: FallbackToLogsOnError
{{- end -}}

{{/* The variables that the config file needs. */}}
{{- define "allsource.env" -}}
- name: ALLSOURCE_CONFIG
  value: /etc/allsource/config/allsource.yaml
{{- /* That file is on the kubelet's file system, so a volume with its own is used in full. */}}
- name: ALLSOURCE_KEEP_FREE
  value: "{{ dig "thresholdPercent" 15 (.Values.eviction | default dict) | int }}%:/dev/termination-log"
{{- range $variable, $key := dict "ALLSOURCE_CLUSTER_SECRET" "secret" "ALLSOURCE__CLIENT_SECRET" "client-secret" "ALLSOURCE__PREVIOUS_SECRET" "previous-secret" "ALLSOURCE__PREVIOUS_CLIENT_SECRET" "previous-client-secret" }}
- name: {{ $variable }}
  valueFrom:
    secretKeyRef:
      name: {{ include "allsource.secretName" $ | quote }}
      key: {{ $key }}
      optional: {{ hasPrefix "previous" $key }}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{/* The mounts of the config file and of the files that it names. */}}
{{- define "allsource.configMounts" -}}
- {name: config, mountPath: /etc/allsource/config, readOnly: true}
{{- range $volume, $secret := dict "tls" .Values.tls.existingSecret "users" (include "allsource.usersSecret" .) }}
{{- if $secret }}
- {name: {{ $volume }}, mountPath: /etc/allsource/{{ $volume }}, readOnly: true}
{{- end }}
{{- end }}
{{- end -}}

{{/* A Job can outlive a ConfigMap, and a hook precedes it. Such a pod has the file in an annotation. */}}
{{- define "allsource.ownConfigVolume" -}}
- name: config
  downwardAPI:
    items:
      - path: allsource.yaml
        fieldRef: {fieldPath: "metadata.annotations['allsource/config']"}
{{- end -}}

{{- define "allsource.secretVolumes" -}}
{{- range $volume, $secret := dict "tls" .Values.tls.existingSecret "users" (include "allsource.usersSecret" .) }}
{{- if $secret -}}
- name: {{ $volume }}
  secret:
    secretName: {{ quote $secret }}
    defaultMode: 288  # 0440: the files belong to root and to fsGroup
{{ end }}
{{- end }}
{{- end -}}

{{/* The fields that the spec of every task's pod has. */}}
{{- define "allsource.taskSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end -}}

{{/*
Takes the root context and a task's name. The labels are not those that the Services and the disruption
budget select. A service mesh must add no proxy, because the pod would never end.
*/}}
{{- define "allsource.taskLabels" -}}
{{- $root := index . 0 -}}
{{- $labels := dict "app.kubernetes.io/name" (printf "allsource-%s" (index . 1)) "app.kubernetes.io/instance" $root.Release.Name "sidecar.istio.io/inject" "false" -}}
{{- merge $labels ($root.Values.podLabels | default dict) | toYaml -}}
{{- end -}}

{{/* Not a default of values.yaml, where Helm would merge it with lower limits. */}}
{{- define "allsource.backupResources" -}}
{{- (.Values.backup | default dict).resources | default (dict "requests" (dict "cpu" "100m" "memory" "256Mi")) | toJson -}}
{{- end -}}

{{/* It has limits because a ResourceQuota may demand them. */}}
{{- define "allsource.smallResources" -}}
requests: {cpu: 100m, memory: 128Mi}
limits: {cpu: 500m, memory: 256Mi}
{{- end -}}
