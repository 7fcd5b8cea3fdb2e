"""The agent daemon. The reconcile loop makes all decisions in a single thread; `run` starts the other components.

An iteration (`loop`) applies the desired rules and mode (`desired`, `rules`), observes (`observe`), decides and saves (`state`),
writes cgroups (`enforcement`, `sandboxes`), evicts (`reclaim`, `service_holds`), checks the cgroups (`verification`) and
publishes (`publish`, `report`, `events`, `problems`). docs/architecture.md lists the other threads, and what each one owns.

Where to add a feature:

* a reloadable key: a field of `state.NodeRules` or `LoopOptions`, set and listed in `rules`
* new data to persist: a method of `StateManager` that ends in `_commit`
* an input of the cgroup settings: `EnforcementTarget`
* a fact for the status: a field of `AgentRuntimeStatus`, set in `Daemon._publish`
* an input of the reports: `NodeView.build_report` and `has_same_report_as`
* a backend: its `BackendTraits` in `agent.config.schema`, and `backends.build_backend`
* a thread: an `agent.process.worker.Worker` that is given the `inbox`
"""
