{{/*
The values that the schema accepts, but that probably do not do what their author meant. One sentence in each line.
The API server drops unknown fields, so the objects that the chart passes through are checked here.
*/}}
{{- define "pinfold.warnings" -}}
{{- $scheduler := .Values.scheduler }}
{{- $accountant := .Values.accountant }}
{{- $resources := dict "resources" .Values.resources "accountant.resources" $accountant.resources
  "scheduler.resources" $scheduler.resources "scheduler.extenderResources" $scheduler.extenderResources }}
{{- range $name, $pool := .Values.pools }}{{ $_ := set $resources (printf "pools.%s.resources" $name) $pool.resources }}{{ end }}
{{- range $path, $value := $resources }}{{ include "pinfold.resourceWarnings" (list $path $value) }}{{ end }}

{{- $lists := dict "tolerations" .Values.tolerations "accountant.tolerations" $accountant.tolerations
  "scheduler.tolerations" $scheduler.tolerations "cleanup.tolerations" .Values.cleanup.tolerations }}
{{- range $path, $tolerations := $lists }}
  {{- range $tolerations }}{{ include "pinfold.unknownKeys" (list $path . "key operator value effect tolerationSeconds") }}{{ end }}
{{- end }}
{{- range .Values.imagePullSecrets }}{{ include "pinfold.unknownKeys" (list "imagePullSecrets" . "name") }}{{ end }}
{{- include "pinfold.unknownKeys" (list "accountant.certManager.issuerRef" ($accountant.certManager).issuerRef "name kind group") }}

{{- $context := .Values.securityContext | default dict }}
{{- $sections := dict "capabilities" "add drop" "seccompProfile" "type localhostProfile" "appArmorProfile" "type localhostProfile"
  "seLinuxOptions" "user role type level" }}
{{- $fields := "allowPrivilegeEscalation privileged procMount readOnlyRootFilesystem runAsGroup runAsNonRoot runAsUser windowsOptions" }}
{{- include "pinfold.unknownKeys" (list "securityContext" $context (printf "%s %s" $fields (keys $sections | sortAlpha | join " "))) }}
{{- range $name, $known := $sections }}
  {{- include "pinfold.unknownKeys" (list (printf "securityContext.%s" $name) (get $context $name) $known) }}
{{- end }}

{{- if and .Chart.IsRoot .Values.enabled }}
enabled has no effect outside an umbrella chart; set it in a section, as in accountant.enabled=true
{{- end }}
{{- if hasKey ($accountant.config | default dict) "enabled" }}
accountant.config.enabled is for an accountant inside the agent; use accountant.enabled
{{- end }}
{{- if ne (toString .Values.priorityClassName) "system-node-critical" }}
priorityClassName is not system-node-critical, so the OOM killer may choose the agent before the workloads; use that class if you can
{{- end }}
{{- $monitoring := .Values.monitoring }}
{{- range list
  (list "scheduler.namespacePolicy" $scheduler.namespacePolicy "scheduler" $scheduler)
  (list "scheduler.featureGates" $scheduler.featureGates "scheduler" $scheduler)
  (list "accountant.certManager.enabled" ($accountant.certManager).enabled "accountant" $accountant)
  (list "accountant.networkPolicy.webhookCallers" ($accountant.networkPolicy).webhookCallers "accountant" $accountant)
  (list "accountant.certManager.issuerRef" ($accountant.certManager).issuerRef "accountant.certManager" $accountant.certManager)
  (list "monitoring.podMonitor.labels" ($monitoring.podMonitor).labels "monitoring.podMonitor" $monitoring.podMonitor)
  (list "monitoring.prometheusRule.labels" ($monitoring.prometheusRule).labels "monitoring.prometheusRule" $monitoring.prometheusRule)
  (list "monitoring.dashboard.namespace" ($monitoring.dashboard).namespace "monitoring.dashboard" $monitoring.dashboard)
  (list "cleanup.allNodes" .Values.cleanup.allNodes "cleanup" .Values.cleanup) }}
  {{- if and (index . 1) (not (index . 3).enabled) }}
{{ first . }} has no effect without {{ index . 2 }}.enabled=true; set that, or remove the value
  {{- end }}
{{- end }}

{{- $labelValues := (include "pinfold.nodes" . | fromJson).poolLabelValues }}
{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
  {{- include "pinfold.configWarnings" (list (empty $pool.name | ternary "config" (printf "pools.%s.config" $pool.name)) $pool.config) }}
  {{- if and $pool.name $labelValues }}
    {{- $hasNode := false }}
    {{- range $pool.nodes.values }}{{ if hasKey $labelValues . }}{{ $hasNode = true }}{{ end }}{{ end }}
    {{- if not $hasNode }}
pools.{{ $pool.name }} has no node yet, because none has the label {{ $.Values.poolLabel }}={{ join " or " $pool.nodes.values }}; label a node, or correct poolLabel or labelValues
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Given a path, an object and its valid keys. */}}
{{- define "pinfold.unknownKeys" -}}
{{- $known := splitList " " (last .) }}
{{- if kindIs "map" (index . 1) }}
  {{- range $key, $_ := index . 1 }}
    {{- if not (has $key $known) }}
{{ first $ }}.{{ $key }} is not a Kubernetes field; use one of {{ join ", " $known }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Given a path and a container's resources. */}}
{{- define "pinfold.resourceWarnings" -}}
{{- $resources := last . | default dict }}
{{- include "pinfold.unknownKeys" (list (first .) $resources "requests limits claims") }}
{{- range $kind, $amounts := pick $resources "requests" "limits" }}
  {{- range $name, $amount := kindIs "map" $amounts | ternary $amounts dict }}
    {{- $path := printf "%s.%s.%s" (first $) $kind $name }}
    {{- if not (regexMatch "^(cpu|memory|ephemeral-storage|hugepages-.+|.+/.+)$" $name) }}
{{ $path }} is not a resource; use cpu or memory
    {{- end }}
    {{- include "pinfold.amountWarning" (list $path $name $amount) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Given a path, a resource and an amount whose unit may be missing or in the wrong case. */}}
{{- define "pinfold.amountWarning" -}}
{{- $text := last . | toJson | trimAll "\"" }}
{{- if and (eq (index . 1) "memory") (regexMatch "^[1-9][0-9]{0,5}m?$" $text) }}
{{ first . }} is {{ $text }}, which is less than 1Mi; use the suffix Mi or Gi
{{- else if and (eq (index . 1) "cpu") (regexMatch "^[1-9]([0-9]*[MG]i?|[0-9]{2,})$" $text) }}
{{ first . }} is {{ $text }} whole CPUs; write millicores with m, as in 500m
{{- end }}
{{- end }}

{{/* Given a path and a pool's complete configuration. `pinfold doctor` reports these and more, but only on a node. */}}
{{- define "pinfold.configWarnings" -}}
{{- $path := first . }}
{{- $config := last . }}
{{- $enforcement := $config.enforcement }}
{{- range $key := list "kubeReserved" "systemReserved" }}
  {{- range $name, $amount := index $config $key }}
    {{- include "pinfold.amountWarning" (list (printf "%s.%s.%s" $path $key $name) $name $amount) }}
  {{- end }}
{{- end }}
{{- $isStatic := eq (toString $config.memoryManagerPolicy) "Static" }}
{{- $isAligned := ne ($config.topologyManagerPolicy | default "none") "none" }}
{{- $hasNRI := kindIs "map" $enforcement.nri }}
{{- range list
  (list (and $config.reservedMemory (not $isStatic)) "reservedMemory has no effect without memoryManagerPolicy: Static; set that, or remove it")
  (list (and (eq (toString $config.topologyManagerScope) "pod") (not $isAligned)) "topologyManagerScope has no effect with topologyManagerPolicy: none; set another policy")
  (list (and $config.topologyManagerPolicyOptions (not $isAligned)) "topologyManagerPolicyOptions has no effect with topologyManagerPolicy: none; set another policy")
  (list (and $config.queues (not ($config.queues).enabled) (not ($config.reports).accountant)) "queues does not configure the chart's accountant; use accountant.enabled and accountant.config")
  (list (and $isStatic (not $config.reservedMemory) (not $config.kubeletConfig)) "memoryManagerPolicy: Static stops the agents from starting without reservedMemory; set that too")
  (list (and (eq (toString $enforcement.unplaced) "wait") (or (not $hasNRI) (eq (toString $enforcement.backend) "none"))) "enforcement.unplaced: wait stops the agents from starting without NRI or a backend; remove it")
  (list (and $enforcement.restartUnpinned (not $hasNRI)) "enforcement.restartUnpinned stops the agents from starting without NRI; set nri: {}") }}
  {{- if first . }}
{{ $path }}.{{ last . }}
  {{- end }}
{{- end }}
{{- end }}
