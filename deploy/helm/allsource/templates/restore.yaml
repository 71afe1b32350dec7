{{- /* One Job fills each pod's volume: see files/restore.py. Only an install creates them. */ -}}
{{- include "allsource.prepare" . -}}
{{- include "allsource.checkRestore" . -}}
{{- $restore := .Values.restore | default dict -}}
{{- if and $restore.source (not .Found.statefulSet) -}}
{{- $backup := .Values.backup | default dict -}}
{{- $claim := "" -}}
{{- if hasPrefix "/" $restore.source -}}
  {{- $claim = $restore.existingClaim | default $backup.existingClaim | required "A directory as restore.source needs a volume. Set restore.existingClaim." -}}
{{- end -}}
{{- /* They are one value, so that a later restore from saved values inherits no time or option. */ -}}
{{- $arguments := splitList " " $restore.source | compact -}}
{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "allsource.name" $) $number }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "allsource.restoreJobName" (list $ $number) }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" $ | nindent 4 }}
    app.kubernetes.io/component: restore
spec:
  # It never gives up, because its pod waits for it. It has no time to live, because `helm install --wait`
  # fails if a Job is gone before all pods are ready.
  backoffLimit: 1000000
  template:
    metadata:
      labels:
        {{- include "allsource.taskLabels" (list $ "restore") | nindent 8 }}
      annotations:
        linkerd.io/inject: disabled
    spec:
      restartPolicy: OnFailure
      {{- include "allsource.taskSpec" $ | nindent 6 }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $restore.serviceAccountName | default $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      # The node's pod is placed first, so its constraints decide where the volume is.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  statefulset.kubernetes.io/pod-name: {{ $pod }}
      containers:
        - name: restore
          {{- include "allsource.image" $ | nindent 10 }}
          command: {{ include "allsource.restoreCommand" (list $ "fill") }}
          args: {{ toJson $arguments }}
          env:
            - {name: ALLSOURCE_NODE_ID, value: {{ $pod }}}
            {{- include "allsource.env" $ | nindent 12 }}
          {{- with $restore.existingSecret | default $backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ include "allsource.backupResources" $ }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/allsource}
            {{- include "allsource.configMounts" $ | nindent 12 }}
            {{- if $claim }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $pod }}}
        - name: config
          configMap: {name: {{ include "allsource.configMapName" $ }}}
        {{- include "allsource.secretVolumes" $ | nindent 8 }}
        {{- with $claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
{{- end }}
