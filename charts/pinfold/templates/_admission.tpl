{{/*
What a namespace's LimitRanges and ResourceQuotas do to a pod, as in Kubernetes' plugin/pkg/admission/limitranger and
pkg/quota/v1/evaluator/core/pods.go. Helm cannot ask the API server for a dry run, and a real pod would need room on a node.
Amounts are in thousandths.
*/}}

{{/* The amount of a quantity. */}}
{{- define "pinfold.amount" -}}
{{- $number := regexFind `^[+-]?[0-9.]+([eE][+-]?[0-9]+)?` (toString .) }}
{{- $units := dict "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
  "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- mulf $number (get $units (trimPrefix $number (toString .)) | default 1) 1000 | ceil }}
{{- end }}

{{/* The quantity of an amount. */}}
{{- define "pinfold.quantity" -}}
{{- $text := printf "%.0fm" (float64 .) }}
{{- range $unit := list (list "" 1e3) (list "Mi" 1048576e3) }}
  {{- $count := divf $ (last $unit) }}
  {{- if and (eq $count (floor $count)) (or $count (not (first $unit))) }}{{ $text = printf "%.0f%s" $count (first $unit) }}{{ end }}
{{- end }}
{{- $text }}
{{- end }}

{{/*
A pod's amounts after all defaults, as a JSON object, given the pod's spec and the LimitRanges. `Container` and `Pod` are lists
with the name, requests and limits of each container, and of their sum.
*/}}
{{- define "pinfold.podAmounts" -}}
{{- $sum := dict "name" "the pod" "requests" dict "limits" dict }}
{{- $containers := list }}
{{- range $container := (first .).containers }}
  {{- $own := $container.resources | default dict }}
  {{- $sources := dict "limits" (list $own.limits) "requests" (list $own.requests $own.limits) }}
  {{- range last $ }}
    {{- range .spec.limits }}
      {{- if eq .type "Container" }}
        {{- $sources = dict "limits" (append $sources.limits .default) "requests" (append $sources.requests .defaultRequest) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $amounts := dict "name" (printf "container %s" $container.name) "requests" dict "limits" dict }}
  {{- range $side, $maps := $sources }}
    {{- range $map := $maps }}
      {{- range $resource, $quantity := $map }}
        {{- if not (hasKey (get $amounts $side) $resource) }}
          {{- $amount := include "pinfold.amount" $quantity | float64 }}
          {{- $_ := set (get $amounts $side) $resource $amount }}
          {{- $_ := set (get $sum $side) $resource (addf $amount (dig $side $resource 0 $sum)) }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $containers = append $containers $amounts }}
{{- end }}
{{- dict "Container" $containers "Pod" (list $sum) "priorityClass" ((first .).priorityClassName | default "") | toJson }}
{{- end }}

{{/* Why LimitRanges reject a pod, with one line for each reason, given the pod's amounts and the LimitRanges. */}}
{{- define "pinfold.limitRangeFaults" -}}
{{- $pod := first . }}
{{- range $range := last . }}
  {{- range $item := $range.spec.limits }}
    {{- range $each := get $pod $item.type | default list }}
      {{- range $rule := list "min" "max" "maxLimitRequestRatio" "default" }}
        {{- range $resource, $quantity := index $item $rule }}
          {{- $bound := include "pinfold.amount" $quantity | float64 }}
          {{- $request := dig "requests" $resource -1.0 $each }}
          {{- $limit := dig "limits" $resource -1.0 $each }}
          {{- $isBroken := dict
            "min" (or (lt $request $bound) (and (ge $limit 0.0) (lt $limit $bound)))
            "max" (or (lt $limit 0.0) (gt $limit $bound) (gt $request $bound))
            "maxLimitRequestRatio" (or (le $request 0.0) (le $limit 0.0) (gt (mulf $limit 1000) (mulf $request $bound)))
            "default" (and (eq $limit $bound) (gt $request $limit)) }}
          {{- if get $isBroken $rule }}
            {{- printf "LimitRange %s has %s.%s %v, and %s has" $range.metadata.name $rule $resource $quantity $each.name }}
            {{- if lt $request 0.0 }} no request{{ else }} the request {{ include "pinfold.quantity" $request }}{{ end }} and
            {{- if lt $limit 0.0 }} no limit{{ else }} the limit {{ include "pinfold.quantity" $limit }}{{ end }}{{ "\n" }}
          {{- end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* "true" if a ResourceQuota applies to a pod without a deadline or pod affinity, given the pod's amounts and the quota. */}}
{{- define "pinfold.isInScope" -}}
{{- $pod := first . }}
{{- $sum := first $pod.Pod }}
{{- $isBestEffort := not (or $sum.requests.cpu $sum.requests.memory $sum.limits.cpu $sum.limits.memory) }}
{{- $scopes := ((last .).spec.scopeSelector).matchExpressions | default list }}
{{- range (last .).spec.scopes }}{{ $scopes = append $scopes (dict "scopeName" . "operator" "Exists") }}{{ end }}
{{- $isIn := true }}
{{- range $scopes }}
  {{- $isListed := has $pod.priorityClass (.values | default list) }}
  {{- $class := dict "In" $isListed "NotIn" (not $isListed) "Exists" $pod.priorityClass "DoesNotExist" (not $pod.priorityClass) }}
  {{- $matches := dict "NotTerminating" true "BestEffort" $isBestEffort "NotBestEffort" (not $isBestEffort) "PriorityClass" (get $class .operator) }}
  {{- $isIn = and $isIn (get $matches .scopeName) }}
{{- end }}
{{- if $isIn }}true{{ end }}
{{- end }}

{{/* The amount that a pod uses of a quota, given the pod's amounts, the ResourceQuota, and a key of its `hard`. */}}
{{- define "pinfold.quotaUsage" -}}
{{- $sum := first (first .).Pod }}
{{- $key := last . }}
{{- if not (include "pinfold.isInScope" (initial .)) }}0
{{- else if has $key (list "pods" "count/pods") }}1000
{{- else if hasPrefix "limits." $key }}{{ dig "limits" (trimPrefix "limits." $key) 0 $sum }}
{{- else }}{{ dig "requests" (trimPrefix "requests." $key) 0 $sum }}
{{- end }}
{{- end }}

{{/* Why a pod is rejected however much quota is left, with one line for each reason, given its spec and pinfold.policies. */}}
{{- define "pinfold.podFaults" -}}
{{- $policies := last . }}
{{- $faults := list }}
{{- /* The defaults of several LimitRanges apply in any order. */}}
{{- range $ranges := list $policies.limitRanges (reverse $policies.limitRanges) }}
  {{- $pod := include "pinfold.podAmounts" (list (first $) $ranges) | fromJson }}
  {{- $lines := include "pinfold.limitRangeFaults" (list $pod $ranges) }}
  {{- range $quota := $policies.quotas }}
    {{- range $key, $_ := include "pinfold.isInScope" (list $pod $quota) | empty | ternary dict $quota.spec.hard }}
      {{- $side := hasPrefix "limits." $key | ternary "limits" "requests" }}
      {{- $resource := trimPrefix (printf "%s." $side) $key }}
      {{- range $pod.Container }}
        {{- if and (has $resource (list "cpu" "memory")) (not (hasKey (get . $side) $resource)) }}
          {{- $lines = printf "%sResourceQuota %s requires %s.%s, which %s does not set\n" $lines $quota.metadata.name $side $resource .name }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $faults = append $faults $lines }}
{{- end }}
{{- if not (has "" $faults) }}{{ first $faults }}{{ end }}
{{- end }}

{{/*
The quotas that a rollout would exceed, with one line for each, given the replacements and pinfold.policies. A replacement has
the `count` of pods, their `new` spec, and their `old` one unless they are new.
*/}}
{{- define "pinfold.quotaFaults" -}}
{{- $ranges := (last .).limitRanges }}
{{- range $quota := (last .).quotas }}
  {{- range $key, $hard := $quota.spec.hard }}
    {{- $total := include "pinfold.amount" (dig "status" "used" $key 0 $quota) }}
    {{- $isUsed := false }}
    {{- range $each := first $ }}
      {{- range $age, $count := dict "new" $each.count "old" (sub 0 $each.count) }}
        {{- with get $each $age }}
          {{- $usage := include "pinfold.quotaUsage" (list (include "pinfold.podAmounts" (list . $ranges) | fromJson) $quota $key) }}
          {{- $total = addf $total (mulf $usage $count) }}
          {{- $isUsed = or $isUsed (gt (mulf $usage $count) 0.0) }}
        {{- end }}
      {{- end }}
    {{- end }}
    {{- if and $isUsed (gt (float64 $total) (include "pinfold.amount" $hard | float64)) }}
      {{- printf "ResourceQuota %s allows %s %v, and the namespace would use %s\n" $quota.metadata.name $key $hard (include "pinfold.quantity" $total) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
