{{/* The key of the taint that an agent removes from its node once pods can start pinned. */}}
{{- define "pinfold.startupTaint" -}}
startup-taint.cluster-autoscaler.kubernetes.io/pinfold
{{- end }}

{{/* A list of tolerations as JSON, extended to tolerate the startup taint. Without that, no agent would come to remove it. */}}
{{- define "pinfold.withStartupToleration" -}}
{{- $tolerations := . | default list }}
{{- if not (has (dict "operator" "Exists") $tolerations) }}
  {{- $tolerations = append $tolerations (dict "key" (include "pinfold.startupTaint" .) "operator" "Exists") | uniq }}
{{- end }}
{{- toJson $tolerations }}
{{- end }}
