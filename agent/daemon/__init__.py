"""The agent daemon. The reconcile loop makes all decisions in a single thread; `run` starts the other components.

An iteration (`loop`) applies the desired rules and mode (`desired`, `rules`), observes (`observe`), decides and saves (`state`),
writes cgroups (`enforcement`), evicts (`reclaim`), checks the cgroups (`verification`) and publishes
(`publish`, `report`, `events`, `problems`).

    thread                        owns                            interaction with the loop
    main                          state, rules, mode, cgroups     runs the loop
    source-*, hotplug, signals    a connection, its latest view   sets an inbox flag without blocking
    kubelet-settings              the kubelet's settings          sets an inbox flag without blocking
    startup-taint                 a connection; the Node's taint  sets an inbox flag; reads the snapshot
    control, control-client       the socket; one request         answers a query from the view, or queues a change
    nri                           the runtime's connection        queues a request with a deadline; reads the snapshot
    serving and its pool          gRPC, HTTP                      reads the snapshot and the published view
    report-writer, accountant,    a connection and its backlog    receives items to send from the loop;
    events, evictions, restarts, log                              evictions returns results and sets a flag
    host-isolation                host CPU settings, their backup receives the desired isolation from the loop
    calls                         one write that may hang         sets a flag when a timed-out write completes

Where to add a feature:

* a reloadable key: a field of `state.NodeRules` or `LoopOptions`, set and listed in `rules`
* new data to persist: a method of `StateManager` that ends in `_commit`
* an input of the cgroup settings: `EnforcementTarget`
* a fact for the status: a field of `AgentRuntimeStatus`, set in `Daemon._publish`
* an input of the reports: `NodeView.build_report` and `has_same_report_as`
* a backend: its `BackendTraits` in `agent.config.schema`, and `backends.build_backend`
* a thread: an `agent.process.worker.Worker` that is given the `inbox`
"""
