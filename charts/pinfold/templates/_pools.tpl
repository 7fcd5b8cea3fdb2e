{{/*
The node pools with their complete settings, as a JSON list. The first one is for the nodes that belong to no named pool.
Each has: name ("" for the first), suffix (of object names), nodes (a node selector requirement, if any), paths, resources, config,
pluginDirectory, mountsHost (whether its pods mount the files of host isolation), and kubeletPaths (the path and type of what they mount of the kubelet's directory).
*/}}
{{- define "pinfold.pools" -}}
{{- $pools := list }}
{{- $claimed := list }}
{{- range $name, $pool := .Values.pools }}
  {{- $values := $pool.labelValues | default (list $name) }}
  {{- range $values }}
    {{- if has . $claimed }}
      {{- fail (printf "pools.%s: another pool also selects %s=%s; a node can belong to one pool only" $name $.Values.poolLabel .) }}
    {{- end }}
  {{- end }}
  {{- $claimed = concat $claimed $values }}
  {{- $nodes := dict "key" $.Values.poolLabel "operator" "In" "values" $values }}
  {{- $pools = append $pools (merge (dict "name" $name "suffix" (printf "-pool-%s" $name) "nodes" $nodes) (omit $pool "labelValues")) }}
{{- end }}
{{- $rest := dict "name" "" "suffix" "" }}
{{- if $claimed }}
  {{- $_ := set $rest "nodes" (dict "key" .Values.poolLabel "operator" "NotIn" "values" $claimed) }}
{{- end }}
{{- $complete := list }}
{{- range prepend $pools $rest }}
  {{- $complete = append $complete (include "pinfold.pool" (list $ .) | fromJson) }}
{{- end }}
{{- toJson $complete }}
{{- end }}

{{/* One pool, given the root context and the pool's own settings. */}}
{{- define "pinfold.pool" -}}
{{- $root := first . }}
{{- $pool := mergeOverwrite (deepCopy (pick $root.Values "config" "resources" "distribution" "paths")) (deepCopy (last .)) }}
{{- $presets := $root.Files.Get "files/distributions.yaml" | fromYaml }}
{{- $paths := merge (dict) (get $presets $pool.distribution) $presets.containerd }}
{{- range $key, $path := $pool.paths }}
  {{- if $path }}{{ $_ := set $paths $key $path }}{{ end }}
{{- end }}
{{- $derived := dict "sources" (dict "manifests" nil) "enforcement" (dict "runtimeEndpoint" $paths.runtimeSocket) }}
{{- if ne $paths.kubeletRoot $presets.containerd.kubeletRoot }}
  {{- $_ := set $derived "node" (dict "kubeletRoot" $paths.kubeletRoot) }}
{{- end }}
{{- if $root.Values.accountant.enabled }}
  {{- $url := printf "https://%s:9558" (include "pinfold.accountantName" $root) }}
  {{- $_ := set $derived "reports" (dict "accountant" (dict "url" $url "caFile" "/queues/ca.crt" "tokenFile" "/queues/token")) }}
{{- end }}
{{- if $root.Values.devicePlugin.enabled }}
  {{- $_ := set $derived "devicePlugin" (dict) }}
{{- end }}
{{- $config := mergeOverwrite $derived $pool.config }}
{{- if kindIs "map" $config.enforcement.nri }}
  {{- $_ := set $config.enforcement "nri" (merge $config.enforcement.nri (dict "socket" $paths.nriSocket)) }}
  {{- if ($root.Values.requiredPlugin).enabled }}{{ $_ := set $config.enforcement.nri "required" true }}{{ end }}
{{- end }}
{{- with ($config.reports).kubernetes }}
  {{- if not (dig "nodeResourceTopology" true .) }}{{ $_ := unset . "status" }}{{ end }}
  {{- /* The extender uses no node without a NodeResourceTopology object. */}}
  {{- if dig "sparseNUMAIds" $root.Values.scheduler.enabled . }}
    {{- $_ := set . "sparseNUMAIds" true }}
  {{- else }}
    {{- $_ := unset . "sparseNUMAIds" }}
  {{- end }}
{{- end }}
{{- /* Helm parses --set config.reservedSystemCPUs=0 as a number, and the agent requires a string. */}}
{{- if not (kindIs "invalid" $config.reservedSystemCPUs) }}
  {{- $_ := set $config "reservedSystemCPUs" (toString $config.reservedSystemCPUs) }}
{{- end }}
{{- range $key := list "kubeReserved" "systemReserved" }}
  {{- $reserved := index $config $key }}
  {{- if kindIs "invalid" $reserved }}{{ $_ := unset $config $key }}{{ end }}
  {{- range $resource, $amount := $reserved }}
    {{- $_ := set $reserved $resource (toJson $amount | trimAll "\"") }}
    {{- if kindIs "invalid" $amount }}{{ $_ := unset $reserved $resource }}{{ end }}
  {{- end }}
{{- end }}
{{- /* An agent needs the mounts to restore its node too: after `false`, and for one revision after the key was removed. */}}
{{- $isolation := $config.enforcement.hostIsolation }}
{{- $installed := lookup "v1" "ConfigMap" $root.Release.Namespace (printf "pinfold%s" $pool.suffix) }}
{{- $installedConfig := dig "data" "config.yaml" "" $installed | fromYaml }}
{{- $before := $installedConfig.enforcement | default dict }}
{{- $wasOn := or (kindIs "map" $before.hostIsolation) (eq (toJson $before.hostIsolation) "true") }}
{{- $_ := set $pool "mountsHost" (or $wasOn (not (kindIs "invalid" $isolation))) }}
{{- /* Also mounted without devicePlugin, for the pods that still have CPU tokens. */}}
{{- $_ := set $pool "pluginDirectory" (($config.devicePlugin).directory | default "/var/lib/kubelet/device-plugins") }}
{{- /* An agent that has taken over from the plugin's pod withdraws its CPU tokens when it stops, as when the plugin is disabled. */}}
{{- $_ := set $pool "hasTokens" (or (kindIs "map" $config.devicePlugin) (kindIs "map" $installedConfig.devicePlugin)) }}
{{- /* The kubelet's directory has every pod's volumes. The agent gets its sockets, and the entries that the settings name. */}}
{{- $kubelet := clean $paths.kubeletRoot }}
{{- $named := list (list "directory" (printf "%s/pod-resources" $kubelet)) }}
{{- if kindIs "map" $config.sources.pods }}{{ $named = append $named (list "directory" (printf "%s/pods-api" $kubelet)) }}{{ end }}
{{- range regexFindAll (printf `"[^"]+":"%s/[^"]+"` (regexQuoteMeta $kubelet)) (omit $config "state" "devicePlugin" | toJson) -1 }}
  {{- $setting := printf "[%s]" (replace `":"` `","` .) | fromJsonArray }}
  {{- $named = append $named $setting }}
  {{- /* The kubelet's kubeconfig refers to its client certificate. */}}
  {{- if eq (first $setting) "kubeconfig" }}{{ $named = append $named (list "directory" (printf "%s/pki" $kubelet)) }}{{ end }}
{{- end }}
{{- $entries := dict }}
{{- $authorities := list }}
{{- range $named }}
  {{- $parts := trimPrefix (printf "%s/" $kubelet) (last .) | splitList "/" | compact }}
  {{- /* The key says what a path is. Without a type, the kubelet mounts anything, such as a socket. */}}
  {{- $type := regexMatch `^(.+File|certificate|key|kube(let)?[cC]onfig)$` (first .) | ternary "File" "" }}
  {{- if or (rest $parts) (regexMatch `([dD]irectory|Dir)$` (first .)) }}{{ $type = "DirectoryOrCreate" }}{{ end }}
  {{- if eq (first .) "caFile" }}{{ $authorities = append $authorities $parts }}
  {{- else if $parts }}{{ $_ := set $entries (first $parts) (dict "path" (printf "%s/%s" $kubelet (first $parts)) "type" $type) }}
  {{- end }}
{{- end }}
{{- /* The kubelet's certificate lies beside its keys, so a CA is mounted alone, unless another setting needs its directory. */}}
{{- range $parts := $authorities }}
  {{- if and $parts (not (hasKey $entries (first $parts))) }}
    {{- $_ := set $entries (join "/" $parts) (dict "path" (printf "%s/%s" $kubelet (join "/" $parts)) "type" "File") }}
  {{- end }}
{{- end }}
{{- $_ := set $pool "kubeletPaths" list }}
{{- range $entries }}{{ $_ := set $pool "kubeletPaths" (append $pool.kubeletPaths .) }}{{ end }}
{{- $_ := set $pool "paths" $paths }}
{{- $_ := set $pool "config" $config }}
{{- toJson $pool }}
{{- end }}

{{/* The optional features that any pool uses, as a JSON object. They determine the permissions. */}}
{{- define "pinfold.features" -}}
{{- $used := dict }}
{{- range include "pinfold.pools" . | fromJsonArray }}
  {{- if kindIs "map" .config.sources.kubelet }}{{ $_ := set $used "kubelet" true }}{{ end }}
  {{- if kindIs "map" .config.sources.apiserver }}{{ $_ := set $used "apiserver" true }}{{ end }}
  {{- if kindIs "map" .config.enforcement.eviction }}{{ $_ := set $used "eviction" true }}{{ end }}
  {{- if .hasTokens }}{{ $_ := set $used "tokens" true }}{{ end }}
  {{- $reports := (.config.reports).kubernetes }}
  {{- if kindIs "map" $reports }}
    {{- $_ := set $used "reports" true }}
    {{- if dig "events" true $reports }}{{ $_ := set $used "events" true }}{{ end }}
    {{- if dig "nodeResourceTopology" true $reports }}{{ $_ := set $used "topology" true }}{{ end }}
    {{- if or (dig "placementAnnotations" true $reports) $reports.unplacedAnnotations $reports.status }}{{ $_ := set $used "annotations" true }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $used }}
{{- end }}

{{/* The API version of MutatingAdmissionPolicy that the cluster serves; empty if there is none. */}}
{{- define "pinfold.mutatingPolicyVersion" -}}
{{- $served := list }}
{{- range list "admissionregistration.k8s.io/v1" "admissionregistration.k8s.io/v1beta1" }}
  {{- if $.Capabilities.APIVersions.Has (printf "%s/MutatingAdmissionPolicy" .) }}{{ $served = append $served . }}{{ end }}
{{- end }}
{{- first $served | default "" }}
{{- end }}
