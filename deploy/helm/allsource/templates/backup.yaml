{{- /* `--reuse-values` omits the values that an earlier chart lacked, so they need defaults here. */ -}}
{{- include "allsource.prepare" . -}}
{{- $backup := .Values.backup | default dict -}}
{{- if $backup.destination -}}
{{- $name := include "allsource.name" . -}}
{{- if and (hasPrefix "/" $backup.destination) (not $backup.existingClaim) -}}
  {{- fail "A directory as backup.destination needs a volume. Set backup.existingClaim." -}}
{{- end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "30 4 * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          # Not the nodes' labels, which the Services and the disruption budget select.
          labels:
            app.kubernetes.io/name: allsource-backup
            app.kubernetes.io/instance: {{ .Release.Name | quote }}
          annotations:
            allsource/config: {{ include "allsource.configFile" . | toJson }}
        spec:
          restartPolicy: Never
          {{- include "allsource.taskSpec" . | nindent 10 }}
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: backup
              {{- include "allsource.image" . | nindent 14 }}
              command:
                - tini
                - --
                - sh
                - -c
                - exec allsource backup create{{ if dig "verify" true $backup }} --verify{{ end }} "$0" $([ $(date +%u) = "$1" ] && echo --full)
                - {{ quote $backup.destination }}
                - {{ dig "fullOnDay" 7 $backup | quote }}
              env:
                {{- include "allsource.env" . | nindent 16 }}
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              resources: {{ include "allsource.backupResources" . }}
              volumeMounts:
                - {name: config, mountPath: /etc/allsource/config, readOnly: true}
                {{- if .Values.tls.existingSecret }}
                - {name: tls, mountPath: /etc/allsource/tls, readOnly: true}
                {{- end }}
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            {{- include "allsource.ownConfigVolume" . | nindent 12 }}
            {{- with .Values.tls.existingSecret }}
            - name: tls
              secret: {secretName: {{ quote . }}, defaultMode: 288}
            {{- end }}
            {{- with $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
{{- end }}
