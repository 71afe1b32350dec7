{{- include "allsource.prepare" . -}}
{{- $name := include "allsource.name" . -}}
{{- $replicas := int .Values.replicas -}}
{{- $pod := include "allsource.pod" . -}}
{{- $running := .Found.statefulSet -}}
{{- include "allsource.checkChart" . -}}
{{- include "allsource.checkScaleDown" (list . $running) -}}
{{- include "allsource.checkOldVolumes" . -}}
{{- include "allsource.checkProcesses" . -}}
{{- include "allsource.checkPeers" . -}}
{{- include "allsource.checkRollout" (list . $running (sha256sum $pod)) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
  annotations:
    checksum/pod: {{ sha256sum $pod | quote }}
    allsource/processes: {{ int .Values.processes | quote }}
    allsource/restore: {{ include "allsource.restoreId" . | quote }}
    {{- $isUsedNow := le $replicas (int .Values.scaleDownTo) }}
    allsource/used-scale-down-to: {{ ternary (int .Values.scaleDownTo) (include "allsource.usedScaleDownTo" (list . $running)) $isUsedNow | quote }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $replicas }}
  # No node is ready alone, so an ordered start would wait forever. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # Without this field, a pod that is deleted ahead of its turn returns with the old template.
    rollingUpdate:
      partition: 0
  selector:
    matchLabels:
      {{- include "allsource.selector" . | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
