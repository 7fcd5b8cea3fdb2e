{{/*
What the chart reads from the cluster. `helm template` finds nothing. The results are stored in .Values for the other templates,
because a lookup is slow in a large cluster.
*/}}

{{/*
A lookup that only rollout.checkAdmission needs, given an object with its `kind`, `namespace` and `name`. It sets that object's
`found`. A template cannot catch the error of a forbidden lookup, but Helm prints the template's name with it.
*/}}
{{- define "if you may not read this, set rollout.checkAdmission=false" -}}
{{- $_ := set . "found" (lookup "v1" .kind (.namespace | default "") (.name | default "")) }}
{{- end }}

{{/* The namespace's limitRanges, quotas and enforced podSecurity level, as a JSON object. */}}
{{- define "pinfold.policies" -}}
{{- if not (hasKey .Values.rollout "policies") }}
  {{- $ranges := dict "kind" "LimitRange" "namespace" .Release.Namespace }}
  {{- $quotas := dict "kind" "ResourceQuota" "namespace" .Release.Namespace }}
  {{- $namespace := dict "kind" "Namespace" "name" .Release.Namespace }}
  {{- if dig "checkAdmission" true .Values.rollout }}
    {{- range list $ranges $quotas $namespace }}{{ include "if you may not read this, set rollout.checkAdmission=false" . }}{{ end }}
  {{- end }}
  {{- $_ := set .Values.rollout "policies" (dict
    "limitRanges" (dig "found" "items" list $ranges | default list)
    "quotas" (dig "found" "items" list $quotas | default list)
    "podSecurity" (dig "found" "metadata" "labels" "pod-security.kubernetes.io/enforce" "privileged" $namespace)) }}
{{- end }}
{{- toJson .Values.rollout.policies }}
{{- end }}

{{/*
A JSON object about the nodes. `unready` has the labels of the selected nodes that are not ready at an upgrade, by node name.
`noExecute` has the keys of all NoExecute taints. The keys of `poolLabelValues` are the nodes' values of poolLabel, or "".
*/}}
{{- define "pinfold.nodes" -}}
{{- if not (hasKey .Values.rollout "nodes") }}
  {{- $found := dict "unready" dict "noExecute" dict "poolLabelValues" dict }}
  {{- $nodes := dict "kind" "Node" }}
  {{- if .Release.IsUpgrade }}
    {{- $_ := set $nodes "found" (lookup "v1" "Node" "" "") }}
  {{- else if dig "checkAdmission" true .Values.rollout }}
    {{- include "if you may not read this, set rollout.checkAdmission=false" $nodes }}
  {{- end }}
  {{- $selector := merge (dict) (.Values.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") }}
  {{- range $node := ($nodes.found).items }}
    {{- $labels := $node.metadata.labels | default dict }}
    {{- $_ := set $found.poolLabelValues (get $labels ($.Values.poolLabel | default "")) true }}
    {{- $isWanted := $.Release.IsUpgrade }}
    {{- range $key, $value := $selector }}
      {{- if not (and (hasKey $labels $key) (eq (get $labels $key) $value)) }}{{ $isWanted = false }}{{ end }}
    {{- end }}
    {{- range ($node.status).conditions }}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $isWanted = false }}{{ end }}
    {{- end }}
    {{- if $isWanted }}{{ $_ := set $found.unready $node.metadata.name $labels }}{{ end }}
    {{- range ($node.spec).taints }}
      {{- if eq .effect "NoExecute" }}{{ $_ := set $found.noExecute .key true }}{{ end }}
    {{- end }}
  {{- end }}
  {{- $_ := set .Values.rollout "nodes" $found }}
{{- end }}
{{- toJson .Values.rollout.nodes }}
{{- end }}

{{/* "true" if the chart is rendered for a cluster. */}}
{{- define "pinfold.hasCluster" -}}
{{- if not (hasKey .Values.rollout "hasCluster") }}
  {{- $_ := set .Values.rollout "hasCluster" (lookup "v1" "Namespace" "" "default" | empty | not) }}
{{- end }}
{{- if .Values.rollout.hasCluster }}true{{ end }}
{{- end }}

{{/*
The namespace's verdict on the agents, as a JSON object. `errors` has the reasons to reject the pods that this revision creates,
and `warnings` those for its other pods, one in each line. `createsPods` says whether it creates any.
*/}}
{{- define "pinfold.admission" -}}
{{- $policies := include "pinfold.policies" . | fromJson }}
{{- $lines := dict "errors" "" "warnings" "" }}
{{- $replacements := list }}
{{- if or $policies.limitRanges $policies.quotas (ne $policies.podSecurity "privileged") }}
  {{- range $pool := include "pinfold.pools" . | fromJsonArray }}
    {{- $template := include "pinfold.agentPod" (list $ $pool) }}
    {{- $each := dict "new" (fromYaml $template).spec "count" (ternary 0 1 (or $.Release.IsUpgrade (ne $pool.name ""))) }}
    {{- $createsPods := true }}
    {{- with lookup "apps/v1" "DaemonSet" $.Release.Namespace (printf "pinfold%s" $pool.suffix) }}
      {{- $_ := set $each "old" .spec.template.spec }}
      {{- $_ := set $each "count" (dig "status" "updatedNumberScheduled" 0 .) }}
      {{- $isChanged := ne (dig "metadata" "annotations" "pinfold.dev/template-hash" "" .) (sha256sum $template) }}
      {{- $createsPods = and $isChanged (dig "status" "desiredNumberScheduled" 0 .) }}
    {{- end }}
    {{- if $createsPods }}{{ $replacements = append $replacements $each }}{{ end }}
    {{- $kind := empty $createsPods | ternary "warnings" "errors" }}
    {{- range include "pinfold.podFaults" (list $each.new $policies) | splitList "\n" | compact }}
      {{- $_ := set $lines $kind (printf "%sDaemonSet pinfold%s: %s\n" (get $lines $kind) $pool.suffix .) }}
    {{- end }}
  {{- end }}
  {{- $_ := set $lines "errors" (print $lines.errors (include "pinfold.quotaFaults" (list $replacements $policies))) }}
{{- end }}
{{- set $lines "createsPods" (not (empty $replacements)) | toJson }}
{{- end }}
