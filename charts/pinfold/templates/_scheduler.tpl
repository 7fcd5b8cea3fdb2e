{{/* The KubeSchedulerConfiguration, given the root context. */}}
{{- define "pinfold.schedulerConfig" -}}
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
leaderElection: {leaderElect: true, resourceName: pinfold-scheduler, resourceNamespace: {{ quote .Release.Namespace }}}
percentageOfNodesToScore: 100 # a sample could miss the only node that can pin the pod
# An idle scheduler ignores the backoff of a rejected pod (SchedulerPopFromBackoffQ). With a shorter one, a backlog would
# delay new pods, because every event in the cluster retries the pods that an extender has rejected.
podInitialBackoffSeconds: 15
podMaxBackoffSeconds: 120
profiles:
  - schedulerName: pinfold
extenders:
  - urlPrefix: http://127.0.0.1:9561
    filterVerb: filter
    prioritizeVerb: prioritize
    preemptVerb: preempt
    bindVerb: bind
    weight: {{ .Values.scheduler.weight }}
    nodeCacheCapable: true
    ignorable: false # true would also ignore a rejection by `bind`
    httpTimeout: 30s
{{- end }}
