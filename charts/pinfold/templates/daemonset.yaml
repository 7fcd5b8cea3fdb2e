{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
{{- $template := include "pinfold.agentPod" (list $ $pool) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold{{ $pool.suffix }}, namespace: {{ quote $.Release.Namespace }}}
data:
  config.yaml: |
    {{- toYaml $pool.config | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold{{ $pool.suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {app.kubernetes.io/name: pinfold}
  {{- if include "pinfold.hasCluster" $ }}
  annotations: {pinfold.dev/template-hash: {{ sha256sum $template | quote }}} # tells the next upgrade whether it replaces the pods
  {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: pinfold
      {{- with $pool.name }}
      pinfold.dev/pool: {{ quote . }}
      {{- end }}
  minReadySeconds: {{ $.Values.rollout.minReadySeconds }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: {{ include "pinfold.maxUnavailable" (list $ $pool) }}}}
  template: {{- $template }}
{{- end }}

{{- /* The agent's pod template, given the root context and a pool. */}}
{{- define "pinfold.agentPod" }}
{{- $root := first . }}
{{- $pool := last . }}
{{- $health := printf "host: %s, port: %v" (($pool.config.http).address | default "127.0.0.1" | replace "0.0.0.0" "127.0.0.1" | quote) (($pool.config.http).port | default 9557) }}
{{- if ($pool.config.http).certificate }}{{ $health = printf "%s, scheme: HTTPS" $health }}{{ end }}
    metadata:
      labels:
        app.kubernetes.io/name: pinfold
        {{- with $pool.name }}
        pinfold.dev/pool: {{ quote . }}
        {{- end }}
        {{- with $root.Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        kubectl.kubernetes.io/default-container: pinfold
        pinfold.dev/tolerate-missing: "true" # for a runtime that requires pinfold; see `pinfold docs guarantees`
        # A copy of the ConfigMap, so that a change starts a rollout. The agent starts from this copy, because the
        # kubelet may mount an older or a newer ConfigMap.
        pinfold.dev/config: {{ toYaml $pool.config | printf "%s\n" | quote }}
        {{- with $root.Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: pinfold
      priorityClassName: {{ quote $root.Values.priorityClassName }}
      {{- include "pinfold.nodePod" (list $root $pool $root.Values.nodeSelector) | nindent 6 }}
      {{- with include "pinfold.socketGroups" $pool.config | fromJsonArray }}
      securityContext: {supplementalGroups: {{ toJson . }}} # only a member can give a socket to a group
      {{- end }}
      {{- if $root.Values.accountant.enabled }}
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      containers:
        - name: pinfold
          args: [run, --initial-config, /etc/pinfold-revision/config.yaml]
          {{- include "pinfold.nodeContainer" $root | nindent 10 }}
          workingDir: /tmp
          {{- with ($pool.config.metrics).port }}
          ports:
            - {name: metrics, containerPort: {{ . }}}
          {{- end }}
          securityContext: {{- toYaml $root.Values.securityContext | nindent 12 }}
          resources: {{- toYaml $pool.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          startupProbe: {httpGet: { {{- $health }}, path: /livez}, periodSeconds: 2, failureThreshold: 150}
          readinessProbe: {httpGet: { {{- $health }}, path: /readyz}, periodSeconds: 5}
          livenessProbe: {httpGet: { {{- $health }}, path: /livez}, periodSeconds: 10, failureThreshold: 6}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold}
            - {name: revision, mountPath: /etc/pinfold-revision}
            - {name: tmp, mountPath: /tmp}
            {{- if $root.Values.accountant.enabled }}
            - {name: queues, mountPath: /queues, readOnly: true}
            {{- end }}
            {{- include "pinfold.hostMount" (list "nri" (dir $pool.paths.nriSocket) false) | nindent 12 }}
            {{- include "pinfold.hostMounts" (list $pool true) | nindent 12 }}
            {{- include "pinfold.hostMount" (list "device-plugins" $pool.pluginDirectory false) | nindent 12 }}
        {{- if $root.Values.migration.enabled }}
        {{- $context := deepCopy $root.Values.securityContext }}
        {{- /* The kubelet's configuration and unit are read through /proc/1/root. */}}
        {{- $_ := mergeOverwrite $context (dict "capabilities" (dict "add" (append (($context.capabilities).add | default list) "SYS_PTRACE"))) }}
        - name: migration
          args: [checkpoint, migrate, --ready-file, /tmp/ready]
          {{- include "pinfold.nodeContainer" $root | nindent 10 }}
          securityContext: {{- toYaml $context | nindent 12 }}
          {{- include "pinfold.leastResources" (list $root $pool.resources $root.Values.priorityClassName) | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5, timeoutSeconds: 5}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold}
            - {name: tmp, mountPath: /tmp}
            {{- include "pinfold.hostMounts" (list $pool false) | nindent 12 }}
            {{- include "pinfold.hostMount" (list "kubelet" $pool.paths.kubeletRoot false) | nindent 12 }}
        {{- end }}
      volumes:
        - {name: config, configMap: {name: pinfold{{ $pool.suffix }}}}
        {{- include "pinfold.revisionVolume" $root | nindent 8 }}
        - {name: tmp, emptyDir: {}}
        {{- if $root.Values.accountant.enabled }}
        - name: queues
          projected:
            sources:
              - serviceAccountToken: {audience: pinfold-queues, path: token}
              - {{ include "pinfold.accountantCAKind" $root }}: # optional, so that pinning never waits for a certificate
                  {name: pinfold-queues-ca, items: [{key: ca.crt, path: ca.crt}], optional: true}
        {{- end }}
        - {name: nri, hostPath: {path: {{ dir $pool.paths.nriSocket | quote }}, type: DirectoryOrCreate}} # empty if NRI is off
        - {name: device-plugins, hostPath: {path: {{ quote $pool.pluginDirectory }}, type: DirectoryOrCreate}}
        {{- include "pinfold.hostVolumes" (list $pool "Directory") | nindent 8 }}
        {{- if $root.Values.migration.enabled }}
        - {name: kubelet, hostPath: {path: {{ quote $pool.paths.kubeletRoot }}}}
        {{- end }}
{{- end }}
