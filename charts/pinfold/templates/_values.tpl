{{/* "true" if a value is set, given the values and a dotted path. Helm removes a default whose key is null. */}}
{{- define "pinfold.hasValue" -}}
{{- $value := first . }}
{{- range splitList "." (last .) }}
  {{- if not (kindIs "invalid" $value) }}{{ $value = index $value . }}{{ end }}
{{- end }}
{{- if not (kindIs "invalid" $value) }}true{{ end }}
{{- end }}

{{/* The maxUnavailable of a pool's DaemonSet, given the root context and the pool. Nodes that are not ready do not count. */}}
{{- define "pinfold.maxUnavailable" -}}
{{- $root := first . }}
{{- $nodes := (last .).nodes }}
{{- $count := $root.Values.rollout.maxUnavailable | default 1 }}
{{- if not (kindIs "string" $count) }}
  {{- range $labels := (include "pinfold.nodes" $root | fromJson).unready }}
    {{- if or (not $nodes) (eq (has (get $labels $nodes.key) $nodes.values) (eq $nodes.operator "In")) }}{{ $count = add1 $count }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $count }}
{{- end }}

{{/*
The hook that runs the cleanup. Helm keeps a release whose pre-delete hook has failed, so the uninstall can be repeated. That
hook deletes the agents, so it must not be in the output of `helm template`, where `lookup` finds nothing.
*/}}
{{- define "pinfold.cleanupPhase" -}}
{{ if include "pinfold.hasCluster" . }}pre-delete{{ else }}post-delete{{ end }}
{{- end }}
