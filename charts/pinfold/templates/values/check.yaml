{{- /* Helm renders this directory first, so these messages come before any error in another template. */}}
{{- if and .Chart.IsRoot (eq (toJson .Values.enabled) "false") }}
  {{- fail "enabled is only a condition for an umbrella chart, and has no effect here; set it in a section, as in accountant.enabled, or see `pinfold docs upgrade` to remove pinfold" }}
{{- end }}
{{- $tag := (.Values.image).tag | default "" }}
{{- $release := $tag | splitList "@" | first | trimPrefix "v" | regexFind `^0\.[1-9][0-9]?\.0$` }}
{{- if and $release (semverCompare (printf "<%s" .Chart.AppVersion) $release) }}
  {{- fail (printf "image.tag is %s, an earlier release than this chart, whose pods need pinfold %s. Remove the value, as with --set image.tag=\"\". To run the earlier release, use its own chart" $tag .Chart.AppVersion) }}
{{- end }}
{{- $needed := list
  "image" "config" "config.sources" "config.enforcement" "rollout" "crd" "migration" "devicePlugin" "cleanup" "test"
  "accountant" "monitoring" "scheduler" }}
{{- if (.Values.accountant).enabled }}
  {{- $needed = concat $needed (list "accountant.config" "accountant.config.auth" "accountant.certManager" "accountant.networkPolicy") }}
{{- end }}
{{- if (.Values.scheduler).enabled }}{{ $needed = append $needed "scheduler.image" }}{{ end }}
{{- range $path := $needed }}
  {{- if not (include "pinfold.hasValue" (list $.Values $path)) }}
    {{- fail (printf "%s is null, which removes all of its defaults. Delete the line, or write `{}` after it. In an upgrade, use --reset-then-reuse-values instead of --reuse-values" $path) }}
  {{- end }}
{{- end }}
{{- $configs := dict "config" .Values.config }}
{{- range $name, $pool := .Values.pools }}{{ $_ := set $configs (printf "pools.%s.config" $name) ($pool).config }}{{ end }}
{{- range $path, $config := $configs }}
  {{- if or (eq (toString (($config).enforcement).backend) "cri") (($config).enforcement).containersOnly }}
    {{- fail (printf "%s.enforcement: the backend cri and containersOnly are no longer supported; set backend to cgroup, and containersOnly to false or remove it" $path) }}
  {{- end }}
{{- end }}
