"""The agent daemon. The reconcile loop makes all decisions in a single thread; `run` starts the other components.

Each iteration of `loop` has four steps, and each step has a package:

| package | step |
| --- | --- |
| observe | collect the pods, containers and devices |
| decide | compute the next state, and save it |
| enforce | write the cgroups, evict, and verify the result |
| publish | update the servers' view, the reports and the log |

The other modules start the agent (`preflight`, `initial_state`, `servers`), pass requests to the loop
(`inbox`, `control`, `queries`), or report the agent's own errors (`problems`, `config_watch`). docs/architecture.md lists
the other threads, and what each one owns.

Where to add a feature:

* a reloadable key: a field of `NodeRules` or `LoopOptions`, set and listed in `decide.rules`
* new data to persist: a method of `StateManager` that ends in `_commit`
* an input of the cgroup settings: `EnforcementTarget`
* a fact for the status: a field of `AgentRuntimeStatus`, set in `Daemon._publish`
* an input of the reports: `NodeView.build_report` and `has_same_report_as`
* a backend: its `BackendTraits` in `agent.config.schema`, and `enforce.backends.build_backend`
* a thread: an `agent.process.worker.Worker` that is given the `inbox`
"""
