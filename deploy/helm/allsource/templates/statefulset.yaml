{{- $name := include "allsource.name" . -}}
{{- $replicas := int .Values.replicas -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- if and (lt $replicas $running) (ne $replicas (int .Values.scaleDownTo)) -}}
  {{- fail (printf "Lowering replicas from %d to %d stops nodes that may hold data. Run `allsource cluster remove` for %s-%d and each later pod, then set scaleDownTo=%d." $running $replicas $name $replicas $replicas) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "allsource.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $replicas }}
  # No node is ready alone, so an ordered start would wait forever. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "allsource.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "allsource.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/settings: {{ include "allsource.settings" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # A Service named allsource would otherwise add variables that begin with ALLSOURCE_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" (include "allsource.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity.mode "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
      {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
      {{- if $value }}
      {{- dict $key $value | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      containers:
        - name: allsource
          image: "{{ required "Set image.repository to where you pushed the image." .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [node]
          env:
            - name: ALLSOURCE_CONFIG
              value: /etc/allsource/config/allsource.yaml
            - name: ALLSOURCE_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- range $variable, $key := dict "ALLSOURCE_CLUSTER_SECRET" "secret" "ALLSOURCE__CLIENT_SECRET" "client-secret" "ALLSOURCE__PREVIOUS_SECRET" "previous-secret" "ALLSOURCE__PREVIOUS_CLIENT_SECRET" "previous-client-secret" }}
            - name: {{ $variable }}
              valueFrom:
                secretKeyRef:
                  name: {{ include "allsource.secretName" $ | quote }}
                  key: {{ $key }}
                  optional: {{ hasPrefix "previous" $key }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: native, containerPort: 7101}
            - {name: http, containerPort: 8101}
          # Not /health/ready: a node that waits for its peers must not be restarted.
          startupProbe:
            {{- include "allsource.probe" (list . "/health/live") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: {{ div .Values.startupSeconds 2 }}
          livenessProbe:
            {{- include "allsource.probe" (list . "/health/live") | nindent 12 }}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            {{- include "allsource.probe" (list . "/health/ready") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          {{- $secrets := dict "tls" .Values.tls.existingSecret "users" .Values.users.existingSecret }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/allsource}
            - {name: config, mountPath: /etc/allsource/config, readOnly: true}
            {{- range $volume, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/allsource/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 288  # 0440: the files belong to root and to fsGroup
        {{- end }}
        {{- end }}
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
