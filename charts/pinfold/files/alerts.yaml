# Alert rules for Prometheus. Check with: promtool check rules docs/monitoring/alerts.yaml
# They expect the target label `node` and the jobs pinfold and pinfold-queues, with or without a namespace.
# See `pinfold docs monitoring`.
# A rate stays high for its whole range after a fault. So `for` is at least twice that range, or a gauge ends the alert.
groups:
  - name: pinfold
    rules:
      - alert: PinfoldDown
        expr: up{job=~"(.+/)?pinfold"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} cannot be scraped"
          description: "Running pods stay pinned, but new pods are not pinned and drift is not repaired. Check the agent's pod or `systemctl status pinfold`."
      - alert: PinfoldNotReady
        expr: pinfold_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} is not ready"
          description: "`kubectl pinfold nodes`, or `pinfold status` on the node, shows the failed check and what to do."
      - alert: PinfoldStateWritesFail
        expr: increase(pinfold_state_write_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} cannot save its state"
          description: "No allocation changes until the state directory is writable again. Check for a full or read-only disk."
      - alert: PinfoldCPUsLeaked
        expr: pinfold_leaked_cpus > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} CPUs of {{ or $labels.node $labels.instance }} are not shared, reserved or allocated"
          description: "This is a bug: please report it with the support bundle from `pinfold gather`."
      - alert: PinfoldMispinned
        expr: pinfold_mispinned_cgroups > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cgroups of {{ or $labels.node $labels.instance }} differ from their allocation"
          description: "A container may be running on the wrong CPUs. `pinfold status` shows the first such cgroup and why it could not be written."
      - alert: PinfoldNotApplied
        expr: pinfold_containers{enforcement="not_applied"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The kernel does not enforce the allocations of {{ $value }} containers on {{ or $labels.node $labels.instance }}"
          description: "Their tasks have the wrong CPUs, memory nodes or quotas, or were not found. `pinfold status` shows the reasons."
      - alert: PinfoldInterference
        # disturbed for most of the last 10 minutes, and still measured
        expr: avg_over_time(pinfold_interference_disturbed[10m]) > 0.5 and pinfold_interference_disturbed
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The exclusive CPUs {{ $labels.cpus }} of {{ or $labels.node $labels.instance }} are disturbed"
          description: "Other tasks, interrupts or the hypervisor are using these CPUs. On the node, `pinfold status` shows the pod, and `pinfold explain POD` names the cause and the remedy."
      - alert: PinfoldNRIDisconnected
        expr: pinfold_nri_connected == 0 and pinfold_nri_enabled == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} is not connected to the runtime's NRI socket"
          description: "Containers start before they are pinned. Enable NRI in the container runtime, and check enforcement.nri.socket."
      - alert: PinfoldNodeStaysTainted
        # Only kube-state-metrics reports a node whose agent does not run.
        expr: kube_node_spec_taint{key="startup-taint.cluster-autoscaler.kubernetes.io/pinfold"} or on (node) pinfold_startup_taint == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.node $labels.instance }} still has pinfold's startup taint"
          description: "The node gets no new pods. `kubectl pinfold nodes` shows why the taint stays."
      - alert: PinfoldStartedUnpinned
        expr: pinfold_containers_started_unpinned > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} exclusive containers of {{ or $labels.node $labels.instance }} started before their cpuset was applied"
          description: "They are pinned now, but may have detected the wrong number of CPUs at startup. `pinfold status` names them; restart them."
      - alert: PinfoldStartsMissed
        expr: sum by (node, instance) (increase(pinfold_container_starts_total{outcome=~"unknown|late|failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} did not pin containers before their start"
          description: "The agent's log has the reason. Check its pod source, its disk and its CPU request."
      - alert: PinfoldDriftAgain
        expr: sum by (node, instance, writer) (increase(pinfold_drift_repairs_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.writer }} keeps changing cgroups of {{ or $labels.node $labels.instance }}"
          description: "Two programs manage the same cgroups. The status page lists the last repairs. The agent reverts every change, but does not count a CFS quota that matches the pod's size, or the writes of a resize. A change that looks like a resize counts only if no resize follows within 10 seconds."
      - alert: PinfoldIsolationGapLong
        expr: histogram_quantile(0.99, sum by (node, instance, le) (rate(pinfold_isolation_gap_seconds_bucket[10m]))) > 0.25
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "exclusive CPUs of {{ or $labels.node $labels.instance }} are shared for {{ $value | humanizeDuration }} during changes"
          description: "Cgroup writes are slow. Check for a slow container runtime or a CPU-saturated node."
      - alert: PinfoldPodsRefused
        expr: pinfold_refused_pods > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pods are rejected on {{ or $labels.node $labels.instance }}"
          description: "The status page and `pinfold explain POD` show the reason, the pods that occupy each NUMA node, and what would fit."
      - alert: PinfoldProblems
        expr: pinfold_problems{kind!="queues",kind!="podMetadata"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} has {{ $value }} problems of the kind {{ $labels.kind }}"
          description: "`pinfold status` and `pinfold doctor` name each problem and its remedy. PinfoldQueueProblems covers the queues. A pod's labels and annotations raise no alert."
      - alert: PinfoldQueueProblems
        expr: pinfold_problems{kind="queues"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} has {{ $value }} problems with queues"
          description: "A queue object has a mistake, or pods are unchecked or exceed a limit or quota. `pinfold status` names each problem and its remedy."
      - alert: PinfoldNUMANodeFull
        expr: pinfold_numa_memory_shortage_bytes > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "NUMA node {{ $labels.numa_node }} of {{ or $labels.node $labels.instance }} cannot provide its allocated {{ $labels.type }}"
          description: "Other processes use the pages, so a pinned pod can be killed below its limit. `pinfold status` names the pods."
      - alert: PinfoldPodsBelowGrant
        expr: pinfold_marked_pods{mark!="misaligned"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pods of {{ or $labels.node $labels.instance }} are {{ $labels.mark }}"
          description: "They run with fewer exclusive resources than they requested or were allocated. `pinfold status` shows what they lack."
      - alert: PinfoldResizeWaits
        expr: pinfold_resizes{state=~"deferred|error"} > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} resizes on {{ or $labels.node $labels.instance }} are in state {{ $labels.state }}"
          description: "`pinfold status` shows the resource, NUMA node and amount that each resize lacks."
      - alert: PinfoldSourceSilent
        expr: pinfold_source_readable == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ or $labels.node $labels.instance }} cannot read {{ $labels.source }}"
          description: "Until it recovers, the agent sees no new pods from this source and releases none of its pods."
      - alert: PinfoldSourceStale
        expr: pinfold_source_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.source }} has not responded for {{ $value | humanizeDuration }} on {{ or $labels.node $labels.instance }}"
          description: "The agent still uses its last response."
      - alert: PinfoldReportsFail
        expr: sum by (node, instance) (increase(pinfold_report_failures_total[15m])) > 0 unless on (node, instance) pinfold_problems{kind="reports"} == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "occupancy reports of {{ or $labels.node $labels.instance }} are not being delivered"
          description: "Schedulers and queue accounting use stale data about this node. The agent's log has the reason."
      - alert: PinfoldClientsLimited
        expr: sum by (node, instance, client_group) (rate(pinfold_podresources_calls_total{code="RESOURCE_EXHAUSTED"}[5m])) > 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "clients of group {{ $labels.client_group }} are rate-limited on {{ or $labels.node $labels.instance }}"
          description: "Move the busy client to a separate socket (podResources.clients), or raise qps and burst."
      - alert: PinfoldNodeFull
        expr: sum by (node, instance) (pinfold_numa_cpus{state="free"}) == 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "no CPU of {{ or $labels.node $labels.instance }} is left for shared or exclusive use"
          description: "Pods in the shared pool run on reserved CPUs only."
  # Only the Lease holder exports queue series; without a Lease all replicas do, so these rules take the maximum.
  # Counters are per replica.
  - name: pinfold-queues
    rules:
      - alert: PinfoldAccountantDown
        expr: up{job=~"(.+/)?pinfold-queues"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the queue accountant on {{ or $labels.node $labels.instance }} cannot be scraped"
          description: "Check its pod and its log. If no replica is running, scale-up resizes fail, or pass unchecked if the webhook's failurePolicy is Ignore."
      - alert: PinfoldAccountantNoLeader
        expr: sum by (job) (pinfold_queue_answers) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "no replica of the queue accountant holds the Lease"
          description: "Resizes cannot reserve quota. Check that the replicas can reach the API server and update their Lease."
      - alert: PinfoldAccountantOutOfSync
        expr: max by (job) (pinfold_queue_in_sync) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the queue accountant has no data about some nodes"
          description: "Queue usage may be too low. `pinfold queues status` names the nodes; check reports.accountant of their agents."
      - alert: PinfoldAccountantNodesStale
        expr: max by (job) (pinfold_queue_nodes{state="stale"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes have stopped reporting to the queue accountant"
          description: "Their last reports still count. `pinfold queues status` names the nodes; check their agents."
      - alert: PinfoldResizeReviewsFail
        expr: sum by (job, reason) (increase(pinfold_queue_resize_reviews_total{reason=~"UNREADY|STANDBY|LEDGER_WRITE|UNREADABLE"}[10m])) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "the queue accountant cannot check resizes: {{ $labels.reason }}"
          description: "queues.failOpen decides whether they are admitted. The accountant's log has the cause."
      - alert: PinfoldQueueObjectsInvalid
        expr: max by (job) (pinfold_queue_refused_objects + pinfold_queue_object_warnings) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the queue accountant has {{ $value }} problems with its objects"
          description: "Limits and quotas may not apply as intended. `pinfold queues status` names each problem."
      - alert: PinfoldQueueOverBound
        expr: max by (job, queue, resource, bound) (pinfold_queue_over_bound) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "queue {{ $labels.queue }} exceeds its {{ $labels.bound }} of {{ $labels.resource }}"
          description: "Shrink or delete pods of the queue, or raise its limit or quota. `pinfold queues status` shows the amounts."
