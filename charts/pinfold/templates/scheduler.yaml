{{- if .Values.scheduler.enabled -}}
{{- $ns := quote .Release.Namespace }}
{{- $account := printf "[{kind: ServiceAccount, name: pinfold-scheduler, namespace: %s}]" $ns }}
{{- range include "pinfold.pools" . | fromJsonArray }}
  {{- if not ((.config.reports).kubernetes).status }}
    {{- fail (printf "scheduler.enabled needs the agents' reports: set %sconfig.reports.kubernetes.status and nodeResourceTopology to true" (ternary "" (printf "pools.%s." .name) (eq .name ""))) }}
  {{- end }}
{{- end -}}
# A second, stock kube-scheduler with pinfold's extender as its sidecar; see `pinfold docs scheduler`.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}}
{{- /* The cluster maintains these roles, so they grant exactly what its version of kube-scheduler needs. */}}
{{- range $role := list "kube-scheduler" "volume-scheduler" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-as-{{ $role }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:{{ $role }}"}
subjects: {{ $account }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-scheduler}
rules:
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-scheduler}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-scheduler}
subjects: {{ $account }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [pinfold-scheduler], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pinfold-scheduler}
subjects: {{ $account }}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}}
data:
  config.yaml: |
    {{- include "pinfold.schedulerConfig" . | nindent 4 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {matchLabels: {app.kubernetes.io/name: pinfold-scheduler}}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: pinfold-scheduler}
value: 1000000000
preemptionPolicy: Never # an upgrade must not end a workload
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pinfold-scheduler, namespace: {{ $ns }}, labels: {app.kubernetes.io/name: pinfold-scheduler}}
spec:
  replicas: {{ .Values.scheduler.replicas }}
  # In a full cluster, a new replica waits for the room of an old one.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: {{ min 1 (sub .Values.scheduler.replicas 1) }}}}
  selector: {matchLabels: {app.kubernetes.io/name: pinfold-scheduler}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pinfold-scheduler}
      annotations: {pinfold.dev/config-checksum: {{ include "pinfold.schedulerConfig" . | sha256sum | quote }}}
    spec:
      serviceAccountName: pinfold-scheduler
      priorityClassName: pinfold-scheduler
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      nodeSelector: {{ merge (dict) (.Values.scheduler.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toJson }}
      {{- with .Values.scheduler.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: pinfold-scheduler}}
      initContainers:
        - name: extender
          restartPolicy: Always # a sidecar: the scheduler starts once it has synced, and stops before it
          {{- include "pinfold.image" . | nindent 10 }}
          args: [scheduler-extender, --metrics-port=9562, {{ printf "--agent-namespace=%s" .Release.Namespace | quote }}]
          ports:
            - {name: metrics, containerPort: 9562}
          startupProbe: {httpGet: {path: /readyz, port: 9562}, periodSeconds: 2, failureThreshold: 300}
          readinessProbe: {httpGet: {path: /readyz, port: 9562}, periodSeconds: 5, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: 9562}, timeoutSeconds: 5, failureThreshold: 6}
          resources: {{ toJson (.Values.scheduler.extenderResources | default dict) }}
          {{- include "pinfold.restricted" . | nindent 10 }}
      containers:
        - name: scheduler
          {{- with .Values.scheduler.image }}
          {{- $version := semver $.Capabilities.KubeVersion.Version }}
          image: {{ printf "%s:%s" .repository (.tag | default (printf "v%d.%d.%d" $version.Major $version.Minor $version.Patch)) | quote }}
          imagePullPolicy: {{ .pullPolicy }}
          {{- end }}
          # Its own /metrics needs a token. Without the lookup, it needs no role in kube-system.
          command: [kube-scheduler, --config=/etc/pinfold-scheduler/config.yaml, --authentication-skip-lookup]
          {{- with .Values.scheduler.featureGates }}
          {{- $gates := list }}
          {{- range $name, $enabled := . }}{{ $gates = append $gates (printf "%s=%t" $name $enabled) }}{{ end }}
          args: [{{ printf "--feature-gates=%s" (join "," $gates) | quote }}]
          {{- end }}
          ports:
            - {name: https, containerPort: 10259}
          startupProbe: {httpGet: {path: /livez, port: https, scheme: HTTPS}, periodSeconds: 2, failureThreshold: 60}
          readinessProbe: {httpGet: {path: /readyz, port: https, scheme: HTTPS}, periodSeconds: 5, timeoutSeconds: 5}
          # This probes the extender. Without it, the scheduler is stopped, so that the other replica gets the Lease.
          livenessProbe: {httpGet: {path: /livez, port: 9562}, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 3}
          resources: {{ toJson (.Values.scheduler.resources | default dict) }}
          {{- include "pinfold.restricted" . | nindent 10 }}
          volumeMounts:
            - {name: config, mountPath: /etc/pinfold-scheduler, readOnly: true}
      volumes:
        - {name: config, configMap: {name: pinfold-scheduler}}
{{- if .Values.scheduler.namespacePolicy }}
{{- $version := include "pinfold.mutatingPolicyVersion" . }}
{{- if not $version }}
  {{- fail "scheduler.namespacePolicy needs MutatingAdmissionPolicy, which this cluster does not serve: set it to false, and set schedulerName in the pods. With `helm template`, pass --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}
{{- end }}
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicy
metadata: {name: pinfold-scheduler}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: would-use-the-default-scheduler
      expression: object.spec.?schedulerName.orValue('') in ['', 'default-scheduler'] && object.spec.?nodeName.orValue('') == ''
    - name: is-not-part-of-pinfold # the scheduler must not wait for itself
      expression: >-
        request.namespace != {{ toJson .Release.Namespace }}
          || !object.metadata.?labels[?'app.kubernetes.io/name'].orValue('').startsWith('pinfold')
    - name: is-not-a-daemon # it has only one possible node, which may need it to become ready
      expression: "!object.metadata.?ownerReferences.orValue([]).exists(owner, owner.kind == 'DaemonSet')"
  mutations:
    - patchType: JSONPatch # an ApplyConfiguration fails for a pod with a duplicate variable or port
      jsonPatch:
        expression: "[JSONPatch{op: 'add', path: '/spec/schedulerName', value: 'pinfold'}]"
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: pinfold-scheduler}
spec:
  policyName: pinfold-scheduler
  matchResources: {namespaceSelector: {matchLabels: {pinfold/scheduler: "true"}}}
{{- end }}
{{- end }}
