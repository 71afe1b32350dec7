{{- include "allsource.prepare" . -}}
{{- /* `helm template` prints this pod too, and `kubectl apply` cannot update a pod. So it needs a switch. */ -}}
{{- if (.Values.helmTest | default dict).enabled -}}
{{- $name := include "allsource.name" . -}}
{{- $domain := printf "%s.svc.%s" .Release.Namespace .Values.clusterDomain -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace | quote }}
  # Not the nodes' labels, which the Services and the disruption budget select.
  labels:
    app.kubernetes.io/name: allsource-test
    app.kubernetes.io/instance: {{ .Release.Name | quote }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "allsource.taskSpec" . | nindent 2 }}
  containers:
    - name: test
      {{- include "allsource.image" . | nindent 6 }}
      command:
        - python
        - -I
        - -c
        - {{ .Files.Get "files/check.py" | toJson }}
        - "60"
        - {{ ternary "/etc/allsource/tls/nodes-ca.pem" "" (not (empty .Values.tls.existingSecret)) | quote }}
        - {{ max 1 (int .Values.processes) | quote }}
        - {{ $name }}.{{ $domain }}
        {{- range until (int .Values.replicas) }}
        - {{ $name }}-{{ . }}.{{ $name }}-nodes.{{ $domain }}
        {{- end }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {cpu: 500m, memory: 64Mi}
  {{- with .Values.tls.existingSecret }}
      volumeMounts:
        - {name: tls, mountPath: /etc/allsource/tls, readOnly: true}
  volumes:
    - name: tls
      secret:
        secretName: {{ quote . }}
        items: [{key: nodes-ca.pem, path: nodes-ca.pem}]
  {{- end }}
{{- end }}
