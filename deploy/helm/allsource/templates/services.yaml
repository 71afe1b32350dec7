{{- include "allsource.prepare" . -}}
# Gives each pod its DNS name. A node becomes ready only after it has reached its peers, so the names
# must resolve before the pods are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "allsource.name" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "allsource.selector" . | nindent 4 }}
  ports:
    - {name: native, port: 7101, targetPort: native}
    - {name: http, port: 8101, targetPort: http}
    {{- range untilStep 1 (int .Values.processes) 1 }}
    - {name: http-{{ add1 . }}, port: {{ add 8101 . }}, targetPort: http-{{ add1 . }}}
    {{- end }}
---
# For clients: the ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "allsource.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "allsource.selector" . | nindent 4 }}
  ports:
    - {name: native, port: 7101, targetPort: native}
    - {name: http, port: 8101, targetPort: http}
