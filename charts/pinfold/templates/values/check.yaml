{{- /* Helm renders this directory first, so these messages come before any error in another template. */}}
{{- if and .Chart.IsRoot (eq (toJson .Values.enabled) "false") }}
  {{- fail "enabled is only a condition for an umbrella chart, and has no effect here; see `pinfold docs upgrade` to remove pinfold" }}
{{- end }}
{{- range $path := list
  "image" "config" "config.sources" "config.enforcement" "rollout" "crd" "migration" "devicePlugin" "cleanup" "test"
  "accountant" "accountant.config" "accountant.config.auth" "accountant.config.webhook" "accountant.certManager"
  "accountant.networkPolicy" "monitoring" "scheduler" "scheduler.image" }}
  {{- if not (include "pinfold.hasValue" (list $.Values $path)) }}
    {{- fail (printf "%s is null, which removes all of its defaults. Delete the line, or write `{}` after it. In an upgrade, use --reset-then-reuse-values instead of --reuse-values" $path) }}
  {{- end }}
{{- end }}
