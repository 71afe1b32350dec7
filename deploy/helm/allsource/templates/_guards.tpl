{{/*
The checks of `helm upgrade` against the running release. Each takes the root context and the running
StatefulSet, which is empty on an install and in `helm template`.

`--reuse-values` repeats every value, so a confirmation must expire by itself.
*/}}

{{/* scaleDownTo if it has been used, and otherwise 0. The chart of 0.3 did not record that, so assume it. */}}
{{- define "allsource.usedScaleDownTo" -}}
{{- $confirmed := int (index . 0).Values.scaleDownTo -}}
{{- $used := dig "metadata" "annotations" "allsource/used-scale-down-to" $confirmed (index . 1) | int -}}
{{- ternary $confirmed 0 (eq $used $confirmed) -}}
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

{{/* A pod keeps running the nodes that have data, but only while its entry has the key `processes`. */}}
{{- define "allsource.checkProcesses" -}}
{{- $running := dig "metadata" "annotations" "allsource/processes" 0 (index . 1) | int -}}
{{- if and $running (not (int (index . 0).Values.processes)) -}}
  {{- fail (printf "The release runs with processes=%d, and without that value its pods would stop nodes that may hold data. Keep the value, or set processes=1." $running) -}}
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
  {{- $down := list -}}
  {{- range until (min $root.Values.replicas (dig "spec" "replicas" 0 (index . 1)) | int) -}}
    {{- $podName := printf "%s-%d" $name . -}}
    {{- $pod := lookup "v1" "Pod" $root.Release.Namespace $podName -}}
    {{- $isReady := false -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) -}}
        {{- $isReady = true -}}
      {{- end -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $down = append $down $podName -}}
    {{- else if $down -}}
      {{- fail (printf "This upgrade would restart %s while these pods are not ready: %s. That can cost the quorum. Repair them first. If they need this upgrade, set forceRevision=%d, and then delete them." $podName (join ", " $down) $root.Release.Revision) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
