{{/*
The checks of `helm install` and `helm upgrade` against what the namespace holds: see allsource.prepare.

`--reuse-values` repeats every value, so a confirmation must expire by itself.
*/}}

{{/* scaleDownTo if it has been used, and otherwise 0. An install uses it. */}}
{{- define "allsource.usedScaleDownTo" -}}
{{- $confirmed := int (index . 0).Values.scaleDownTo -}}
{{- $used := dig "metadata" "annotations" "allsource/used-scale-down-to" $confirmed (index . 1) | int -}}
{{- ternary $confirmed 0 (eq $used $confirmed) -}}
{{- end -}}

{{/* The nodes of a chart before the previous release would refuse the first new pod. */}}
{{- define "allsource.checkChart" -}}
{{- $running := dig "metadata" "labels" "app.kubernetes.io/version" "0.0.0" .Found.statefulSet -}}
{{- if and .Found.pods (semverCompare "<0.13.0-0" $running) -}}
  {{- fail (printf "The pods are from the chart %s. Upgrade to the chart of 0.13 first, and wait until its rollout has finished. Or run `helm uninstall`, which keeps the volumes, and install this chart with the same values." $running) -}}
{{- end -}}
{{- end -}}

{{/* Pods may go if the cluster has removed their nodes, or on an unused confirmation. */}}
{{- define "allsource.checkScaleDown" -}}
{{- $root := index . 0 -}}
{{- $name := include "allsource.name" $root -}}
{{- $replicas := int $root.Values.replicas -}}
{{- $running := dig "spec" "replicas" 0 (index . 1) | int -}}
{{- $members := list -}}
{{- range untilStep $replicas $running 1 -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- $isRemoved := false -}}
  {{- range lookup "v1" "Pod" $root.Release.Namespace $pod | dig "status" "containerStatuses" list -}}
    {{- $exit := dig "state" "terminated" "exitCode" (dig "lastState" "terminated" "exitCode" 0 .) . -}}
    {{- if and (eq .name "allsource") (not .ready) (eq (int $exit) 77) -}}
      {{- $isRemoved = true -}}
    {{- end -}}
  {{- end -}}
  {{- if not $isRemoved -}}
    {{- $members = append $members $pod -}}
  {{- end -}}
{{- end -}}
{{- $isUsed := eq $replicas (include "allsource.usedScaleDownTo" . | int) -}}
{{- if and $members (or $isUsed (ne $replicas (int $root.Values.scaleDownTo))) -}}
  {{- $confirm := printf "set scaleDownTo=%d" $replicas -}}
  {{- if $isUsed -}}
    {{- $confirm = printf "upgrade once with scaleDownTo=0, because its value is left from an earlier upgrade, and then %s" $confirm -}}
  {{- end -}}
  {{- fail (printf "Lowering replicas from %d to %d stops nodes that may hold data: %s. Run `allsource cluster remove` for each, and wait until it has exited. If a removed node cannot run, %s." $running $replicas (join ", " $members) $confirm) -}}
{{- end -}}
{{- end -}}

{{/* An install must run the members whose volumes exist. Their number may not be recorded. */}}
{{- define "allsource.checkOldVolumes" -}}
{{- $name := include "allsource.name" . -}}
{{- $replicas := int .Values.replicas -}}
{{- $recorded := get .Found.record "allsource/replicas" | default 64 | int -}}
{{- $omitted := list -}}
{{- $needed := 0 -}}
{{- range untilStep $replicas $recorded 1 -}}
  {{- if has . $.Found.claims -}}
    {{- $omitted = append $omitted (printf "data-%s-%d" $name .) -}}
    {{- $needed = add1 . -}}
  {{- end -}}
{{- end -}}
{{- if and $omitted (ne $replicas (int .Values.scaleDownTo)) -}}
  {{- fail (printf "With replicas=%d, no pod would use these claims of an earlier install: %s. Leaving out members can cost the quorum, so set replicas=%d. If `allsource cluster remove` has removed their nodes, delete the claims or set scaleDownTo=%d." $replicas (join ", " $omitted) $needed $replicas) -}}
{{- end -}}
{{- end -}}

{{/* A pod keeps running the nodes that have data, but only while its entry has the key `processes`. */}}
{{- define "allsource.checkProcesses" -}}
{{- $earlier := get .Found.record "allsource/processes" | int -}}
{{- if and $earlier (not (int .Values.processes)) -}}
  {{- fail (printf "The volumes were used with processes=%d, and without that value the pods would leave out nodes that may hold data. Keep the value, or set processes=1." $earlier) -}}
{{- end -}}
{{- end -}}

{{/* The step of turning on TLS that some settings are at. Nodes connect only if they are at most one apart. */}}
{{- define "allsource.tlsStep" -}}
{{- $tls := .tls | default dict -}}
{{- if $tls.cert -}}{{ get (dict "allow" 1 "prefer" 2) (toString $tls.mode | lower) | default 3 }}{{- else -}}0{{- end -}}
{{- end -}}

{{/* Settings that belong to a node's data, by their name in a message. */}}
{{- define "allsource.storedSettings" -}}
config.partitions: {{ .partitions | default 32 | toString | quote }}
config.cluster_id or config.cluster_name: {{ .cluster_id | default .cluster_name | toString | quote }}
config.storage.backend: {{ (.storage | default dict).backend | default "rocksdb" | toString | lower | quote }}
{{- end -}}

{{/* Takes the root context and a Secret's name. Returns the cluster secrets that it has, the current one first. */}}
{{- define "allsource.secretsIn" -}}
{{- $data := (lookup "v1" "Secret" (index . 0).Release.Namespace (index . 1)).data | default dict -}}
{{- list (get $data "secret" | b64dec | trim) (get $data "previous-secret" | b64dec | trim) | toJson -}}
{{- end -}}

{{/* Refuses a valid file with which a restarted pod could not open its data, or not join a ready pod. */}}
{{- define "allsource.checkPeers" -}}
{{- $new := include "allsource.settings" . | fromYaml -}}
{{- $newSecret := include "allsource.secretName" . -}}
{{- $hasPeers := gt (dig "spec" "replicas" 0 .Found.statefulSet | int) 1 -}}
{{- $problem := "" -}}
{{- $seen := dict -}}
{{- range $pod := .Found.ready -}}
  {{- $configMap := include "allsource.configMapOf" $pod -}}
  {{- if not (hasKey $seen $configMap) -}}
    {{- $_ := set $seen $configMap (lookup "v1" "ConfigMap" $.Release.Namespace $configMap | dig "data" "allsource.yaml" "" | fromYaml) -}}
  {{- end -}}
  {{- with $old := get $seen $configMap -}}
    {{- $stored := include "allsource.storedSettings" $old | fromYaml -}}
    {{- range $key, $value := include "allsource.storedSettings" $new | fromYaml -}}
      {{- if ne $value (get $stored $key) -}}
        {{- $problem = printf "%s would change from %s to %s, so the pods could not use their data. Keep the old value." $key (get $stored $key) $value -}}
      {{- end -}}
    {{- end -}}
    {{- $steps := sub (include "allsource.tlsStep" $new) (include "allsource.tlsStep" $old) -}}
    {{- if and $hasPeers (gt (mul $steps $steps) 1) -}}
      {{- $problem = "Pods with the old and the new TLS settings could not connect. Go one step in each upgrade: no TLS, config.tls.mode=allow, prefer, require." -}}
    {{- end -}}
  {{- end -}}
  {{- range $pod.spec.containers -}}
    {{- range .env -}}
      {{- $oldSecret := dig "valueFrom" "secretKeyRef" "name" $newSecret . -}}
      {{- if and $hasPeers (eq .name "ALLSOURCE_CLUSTER_SECRET") (ne $oldSecret $newSecret) -}}
        {{- $before := include "allsource.secretsIn" (list $ $oldSecret) | fromJsonArray -}}
        {{- $after := include "allsource.secretsIn" (list $ $newSecret) | fromJsonArray -}}
        {{- if and (first $before) (not (has (first $before) $after)) (not (has (first $after) (compact $before))) -}}
          {{- $problem = printf "The Secret %s lacks the cluster secret of the Secret %s, so old and new pods could not connect. Give it that secret as `secret` or `previous-secret`." $newSecret $oldSecret -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and $problem (ne (int .Values.forceRevision) .Release.Revision) -}}
  {{- fail (printf "%s To upgrade anyway, set forceRevision=%d." $problem .Release.Revision) -}}
{{- end -}}
{{- end -}}

{{/*
A rolling update goes from the last pod to the first, and waits only for the pods that it has passed. So it
stops a ready pod while an earlier one is down. The third argument is the checksum of the new pod template.
*/}}
{{- define "allsource.checkRollout" -}}
{{- $root := index . 0 -}}
{{- $name := include "allsource.name" $root -}}
{{- $changes := ne (index . 2) (dig "metadata" "annotations" "checksum/pod" "" (index . 1)) -}}
{{- if and $changes (ne (int $root.Values.forceRevision) $root.Release.Revision) -}}
  {{- $ready := list -}}
  {{- range $root.Found.ready -}}
    {{- $ready = append $ready .metadata.name -}}
  {{- end -}}
  {{- $down := list -}}
  {{- range until (min $root.Values.replicas (dig "spec" "replicas" 0 (index . 1)) | int) -}}
    {{- $podName := printf "%s-%d" $name . -}}
    {{- if not (has $podName $ready) -}}
      {{- $down = append $down $podName -}}
    {{- else if $down -}}
      {{- fail (printf "This upgrade would restart %s while these pods are not ready: %s. That can cost the quorum. Repair them first. If they need this upgrade, set forceRevision=%d, and then delete them." $podName (join ", " $down) $root.Release.Revision) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
