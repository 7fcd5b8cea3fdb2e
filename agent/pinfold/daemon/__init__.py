"""The agent daemon. The reconcile loop makes all decisions in a single thread; `run` starts the other components.

Each iteration of `loop` has four steps, and each step has a package:

| package | step |
| --- | --- |
| observe | collect the pods, containers and devices |
| decide | compute the next state, and save it |
| enforce | write the cgroups, and verify the result |
| publish | update the servers' view, the reports and the log |

Optional parts, such as `host_queues` and `memory_holds`, take part through `features`. `status` builds the published view.
At startup, `preflight` checks the environment, `initial_state` adapts the stored state to the machine, and `run` builds the
`servers` and the loop's `connections`. `inbox`, `control` and `queries` handle requests, and `problems`, `config_watch` and
`exit_reason` report the agent's own errors. `leaving` completes a release. INTERNALS.md lists the features and the threads.

Where to add:

* a reloadable key: a field of `NodeRules` or `LoopOptions`, set and listed in `decide.rules`
* new data to persist: a method of `StateManager` that ends in `_commit`
* an input of the cgroup settings: `EnforcementTarget`
* a fact for the status: a field of `AgentRuntimeStatus`, set in `NodeStatus.build_view`
* an input of the reports: `NodeView.build_report` and `has_same_report_as`
* a backend: its `BackendTraits` in `pinfold.config.schema`, and `enforce.backends.build_backend`
* a thread: an `pinfold.support.process.worker.Worker` that is given the `inbox`
"""
