{{- /* `--reuse-values` omits the values that an earlier chart lacked, so they need defaults here. */ -}}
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
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: {{ toJson .Values.podSecurityContext }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          tolerations: {{ toJson .Values.tolerations }}
          {{- with $backup.serviceAccountName }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- with .Values.image.pullSecrets }}
          imagePullSecrets:
            {{- range . }}
            - name: {{ quote . }}
            {{- end }}
          {{- end }}
          containers:
            - name: backup
              image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              command:
                - tini
                - --
                - sh
                - -c
                - exec allsource backup create{{ if dig "verify" true $backup }} --verify{{ end }} "$0" $([ $(date +%u) = "$1" ] && echo --full)
                - {{ quote $backup.destination }}
                - {{ dig "fullOnDay" 7 $backup | quote }}
              env:
                - name: ALLSOURCE_CONFIG
                  value: /etc/allsource/config/allsource.yaml
                {{- range $variable, $key := dict "ALLSOURCE_CLUSTER_SECRET" "secret" "ALLSOURCE__CLIENT_SECRET" "client-secret" "ALLSOURCE__PREVIOUS_SECRET" "previous-secret" "ALLSOURCE__PREVIOUS_CLIENT_SECRET" "previous-client-secret" }}
                - name: {{ $variable }}
                  valueFrom:
                    secretKeyRef:
                      name: {{ include "allsource.secretName" $ | quote }}
                      key: {{ $key }}
                      optional: {{ hasPrefix "previous" $key }}
                {{- end }}
                {{- with .Values.extraEnv }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              {{- with $backup.existingSecret }}
              envFrom:
                - secretRef: {name: {{ quote . }}}
              {{- end }}
              resources: {{ $backup.resources | default dict | toJson }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              terminationMessagePolicy: FallbackToLogsOnError
              volumeMounts:
                - {name: config, mountPath: /etc/allsource/config, readOnly: true}
                {{- if .Values.tls.existingSecret }}
                - {name: tls, mountPath: /etc/allsource/tls, readOnly: true}
                {{- end }}
                {{- if $backup.existingClaim }}
                - {name: backups, mountPath: /backups}
                {{- end }}
          volumes:
            - name: config
              configMap: {name: {{ $name }}}
            {{- with .Values.tls.existingSecret }}
            - name: tls
              secret: {secretName: {{ quote . }}, defaultMode: 288}
            {{- end }}
            {{- with $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: {claimName: {{ quote . }}}
            {{- end }}
{{- end }}
