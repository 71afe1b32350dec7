{{- include "allsource.prepare" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "allsource.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
spec:
  # One, whatever the number of pods: any two may hold two of a partition's three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "allsource.selector" . | nindent 6 }}
