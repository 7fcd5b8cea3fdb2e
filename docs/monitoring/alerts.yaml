# Alert rules for Prometheus. Check with: promtool check rules docs/monitoring/alerts.yaml
groups:
  - name: pinfold
    rules:
      - alert: PinfoldDown
        expr: up{job="pinfold"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ $labels.instance }} does not answer"
          description: "All pins stay as they are, but no pod gets CPUs of its own and drift is not repaired. See systemctl status pinfold."
      - alert: PinfoldNotReady
        expr: pinfold_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ $labels.instance }} is not ready"
          description: "curl -s http://ADDRESS/readyz?verbose names what is wrong and what to do."
      - alert: PinfoldStateWritesFail
        expr: increase(pinfold_state_write_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "pinfold on {{ $labels.instance }} cannot save its state"
          description: "Every decision is taken back until the state directory can be written again: look for a full or read-only disk."
      - alert: PinfoldCPUsLeaked
        expr: pinfold_leaked_cpus > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} CPUs of {{ $labels.instance }} are in no set"
          description: "This is a bug: please report it with the archive that `pinfold gather` makes."
      - alert: PinfoldMispinned
        expr: pinfold_mispinned_cgroups > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cgroups of {{ $labels.instance }} are not as they should be"
          description: "A container may run where it should not. readyz?verbose names the first one and why it could not be written."
      - alert: PinfoldNotApplied
        expr: pinfold_containers{enforcement="not_applied"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The kernel does not enforce the allocations of {{ $value }} containers on {{ $labels.instance }}"
          description: "Their tasks have other CPUs, memory nodes or quotas, or were not found. `pinfold status` gives the reasons."
      - alert: PinfoldStartedUnpinned
        expr: pinfold_containers_started_unpinned > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} exclusive containers of {{ $labels.instance }} started before their cpuset was applied"
          description: "They are pinned now, but may have counted the wrong CPUs. `pinfold status` names them; restart them."
      - alert: PinfoldStartsMissed
        expr: sum by (instance) (increase(pinfold_container_starts_total{outcome=~"unknown|late|failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ $labels.instance }} did not pin containers before their start"
          description: "The agent's log has the reason. Check its pod source, its disk and its CPU request."
      - alert: PinfoldDriftAgain
        expr: sum by (instance, writer) (increase(pinfold_drift_repairs_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.writer }} keeps changing cgroups of {{ $labels.instance }}"
          description: "Two programs manage the same cgroups. The status page lists the last repairs."
      - alert: PinfoldIsolationGapLong
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(pinfold_isolation_gap_seconds_bucket[1h]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "exclusive CPUs of {{ $labels.instance }} are shared for {{ $value | humanizeDuration }} during changes"
          description: "Writing cgroups takes long: look for a slow container runtime or a machine without free CPU time."
      - alert: PinfoldPodsRefused
        expr: pinfold_refused_pods > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pods are refused on {{ $labels.instance }}"
          description: "The status page and `pinfold explain POD` say why, who holds the NUMA node and what would fit."
      - alert: PinfoldPodsBelowGrant
        expr: pinfold_marked_pods{mark!="misaligned"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pods of {{ $labels.instance }} are {{ $labels.mark }}"
          description: "They run with less than they asked for or were granted; `pinfold status` says what they lack."
      - alert: PinfoldResizeWaits
        expr: pinfold_resizes{state=~"deferred|error"} > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} resizes on {{ $labels.instance }} are {{ $labels.state }}"
          description: "`pinfold status` has the shortfall of each: resource, NUMA node, amount."
      - alert: PinfoldSourceSilent
        expr: pinfold_source_readable == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pinfold on {{ $labels.instance }} cannot read {{ $labels.source }}"
          description: "Nothing is released meanwhile, and nothing new is seen from there."
      - alert: PinfoldSourceStale
        expr: pinfold_source_age_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.source }} has been silent for {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Its last answer is still in force."
      - alert: PinfoldReportsFail
        expr: sum by (instance) (increase(pinfold_report_failures_total[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "occupancy reports of {{ $labels.instance }} do not arrive"
          description: "Schedulers and queue accounting work with an older picture of this node; the agent's log has the reason."
      - alert: PinfoldClientsLimited
        expr: sum by (instance, client_group) (rate(pinfold_podresources_calls_total{code="RESOURCE_EXHAUSTED"}[5m])) > 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "clients of group {{ $labels.client_group }} are rate-limited on {{ $labels.instance }}"
          description: "Give a busy client a group of its own (podResources.clients) or raise qps and burst."
      - alert: PinfoldNodeFull
        expr: sum by (instance) (pinfold_numa_cpus{state="free"}) == 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "no CPU of {{ $labels.instance }} is left for shared or exclusive use"
          description: "Pods in the shared pool run on reserved CPUs only."
