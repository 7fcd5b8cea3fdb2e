{{- /* The process that the kubelet depends on for CPU tokens. It outlives the agent's crashes and rollouts; see `pinfold docs device-plugin`. */}}
{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
{{- if kindIs "map" $pool.config.devicePlugin }}
{{- $context := deepCopy ($.Values.securityContext | default dict) }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL")) }}
{{- $_ := set $context "privileged" false }}
{{- $_ := set $context "allowPrivilegeEscalation" false }}
{{- $_ := unset $context "appArmorProfile" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold-device-plugin{{ $pool.suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {app.kubernetes.io/name: pinfold-device-plugin}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-device-plugin, pinfold.dev/pool: {{ quote $pool.name }}}
  minReadySeconds: {{ $.Values.rollout.minReadySeconds }}
  # The old pod stops only after the new one has started, and then hands over to it.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: {{ include "pinfold.maxUnavailable" (list $ $pool) }}}}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: pinfold-device-plugin
        pinfold.dev/pool: {{ quote $pool.name }}
        {{- with $.Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        pinfold.dev/tolerate-missing: "true"
        {{- with $.Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: pinfold # for a cluster that allows host paths by account; the pod gets no token
      automountServiceAccountToken: false
      priorityClassName: {{ quote $.Values.priorityClassName }}
      terminationGracePeriodSeconds: 120
      hostNetwork: true # to start before the network plugin; it uses only unix sockets
      shareProcessNamespace: true # the timer that kills a frozen process does not work for process 1
      {{- include "pinfold.onPoolNodes" (list $ $pool $.Values.nodeSelector) | trim | nindent 6 }}
      containers:
        - name: device-plugin
          args:
            - device-plugin
            - {{ printf "--directory=%s" $pool.pluginDirectory | quote }}
            - --stop-timeout=110 # the successor may have yet to start
            - --pod-uid=$(POD_UID)
          {{- include "pinfold.image" $ | nindent 10 }}
          env:
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: GRPC_VERBOSITY, value: ERROR}
          securityContext: {{- toYaml $context | nindent 12 }}
          {{- include "pinfold.leastResources" (list $ $pool.resources $.Values.priorityClassName) | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- include "pinfold.hostMount" (list "device-plugins" $pool.pluginDirectory false) | nindent 12 }}
      volumes:
        - {name: device-plugins, hostPath: {path: {{ quote $pool.pluginDirectory }}, type: DirectoryOrCreate}}
{{- end }}
{{- end }}
