{{/* The pod template. `--reuse-values` omits the values that an earlier chart lacked, so they need defaults here. */}}
{{- define "allsource.pod" -}}
{{- $name := include "allsource.name" . -}}
{{- $wait := dig "waitSeconds" 1800 (.Values.shutdown | default dict) | int -}}
{{- $delay := dig "delaySeconds" 5 (.Values.shutdown | default dict) | int -}}
{{- $processes := int .Values.processes -}}
metadata:
  labels:
    {{- merge (include "allsource.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 4 }}
  {{- with .Values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  automountServiceAccountToken: false
  # A Service named allsource would otherwise add variables that begin with ALLSOURCE_.
  enableServiceLinks: false
  # The preStop hook counts towards it.
  terminationGracePeriodSeconds: {{ add $wait $delay 30 }}
  securityContext:
    {{- toYaml .Values.podSecurityContext | nindent 4 }}
  affinity:
    podAntiAffinity:
      {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" (include "allsource.selector" . | fromYaml)) }}
      {{- if eq .Values.antiAffinity.mode "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        {{- list $term | toYaml | nindent 8 }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 8 }}
      {{- end }}
  {{- with .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    {{- $pods := dict "labelSelector" (dict "matchLabels" (include "allsource.selector" $ | fromYaml)) }}
    - {{ ternary . (merge $pods .) (hasKey . "labelSelector") | toJson }}
    {{- end }}
  {{- end }}
  {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
  {{- if $value }}
  {{- dict $key $value | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- if (.Values.restore | default dict).source }}
  initContainers:
    - name: restore
      {{- include "allsource.image" . | nindent 6 }}
      command: {{ include "allsource.restoreCommand" (list . "hold") }}
      env:
        - {name: ALLSOURCE_CONFIG, value: /etc/allsource/config/allsource.yaml}
        - name: ALLSOURCE_NODE_ID
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/allsource}
        - {name: config, mountPath: /etc/allsource/config, readOnly: true}
  {{- end }}
  containers:
    - name: allsource
      {{- include "allsource.image" . | nindent 6 }}
      args: [node]
      env:
        - name: ALLSOURCE_NODE_ID
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        {{- /* Without a limit, a node would size its copy workers for the whole machine. */}}
        {{- range $resource, $unit := dict "cpu" "MILLICORES" "memory" "BYTES" }}
        {{- if not (get (($.Values.resources | default dict).limits | default dict) $resource) }}
        - name: ALLSOURCE_REQUESTED_{{ $unit }}
          valueFrom:
            resourceFieldRef: {resource: requests.{{ $resource }}, divisor: {{ ternary "1m" "1" (eq $resource "cpu") | quote }}}
        {{- end }}
        {{- end }}
        {{- include "allsource.env" . | nindent 8 }}
      ports:
        - {name: native, containerPort: 7101}
        - {name: http, containerPort: 8101}
        {{- range untilStep 1 $processes 1 }}
        - {name: native-{{ add1 . }}, containerPort: {{ add 7101 . }}}
        - {name: http-{{ add1 . }}, containerPort: {{ add 8101 . }}}
        {{- end }}
      # Not /health/ready: a node that waits for its peers must not be restarted.
      startupProbe:
        {{- include "allsource.probe" (list . "/health/live" 1) | nindent 8 }}
        periodSeconds: 2
        failureThreshold: {{ div .Values.startupSeconds 2 }}
        terminationGracePeriodSeconds: 30
      livenessProbe:
        {{- include "allsource.probe" (list . "/health/live" $processes) | nindent 8 }}
        periodSeconds: 10
        failureThreshold: 6
        # A node that hangs ignores SIGTERM, and would otherwise get the pod's long grace period.
        terminationGracePeriodSeconds: 30
      # A partition without a quorum must not take the pods that serve the others out of the Service.
      readinessProbe:
        {{- include "allsource.probe" (list . "/health/ready?partial=true" $processes) | nindent 8 }}
        periodSeconds: 2
        failureThreshold: 3
      lifecycle:
        preStop:
          exec:
            command:
              - python
              - -I
              - -c
              - {{ .Files.Get "files/pre_stop.py" | toJson }}
              - {{ include "allsource.scheme" . }}
              - {{ $name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
              - {{ quote $wait }}
              - {{ quote $delay }}
              {{- with $processes }}
              - {{ quote . }}
              {{- end }}
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/allsource}
        {{- include "allsource.configMounts" . | nindent 8 }}
  volumes:
    - name: config
      configMap:
        name: {{ include "allsource.configMapName" . }}
    {{- include "allsource.secretVolumes" . | nindent 4 }}
{{- end -}}
