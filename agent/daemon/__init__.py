"""The agent daemon. One thread, the reconcile loop, makes all decisions and writes; `run` starts the other components.

An iteration (`loop`) applies the desired rules and mode (`desired`, `rules`), observes (`observe`), decides and saves (`state`),
writes cgroups (`enforcement`), checks them (`verification`) and publishes (`publish`, `report`, `events`, `problems`).

    thread                        owns                            reaches the loop by
    main                          state, rules, mode, cgroups     is the loop
    source-*, hotplug, signals    a connection, its latest view   a flag in the inbox; never waits
    kubelet-settings              the kubelet's settings          a flag in the inbox; never waits
    control, control-client       the socket; one request         a request in the inbox, and its future
    nri                           the runtime's connection        a request with a deadline; reads the snapshot
    serving and its pool          gRPC, HTTP                      reads the snapshot and the published view
    report-writer, accountant,    a connection and its backlog    receives values from it;
    events, evictions, restarts, log                              evictions returns results and sets a flag
    host-isolation                the host's CPUs, their record   receives a goal from it
    calls                         one write that may hang         a flag, when a write that timed out completes

Where to add a feature:

* a reloadable key: a field of `state.NodeRules` or `LoopOptions`, set and listed in `rules`
* new data to persist: a method of `StateManager` that ends in `_commit`
* a new input of the cgroups: `EnforcementTarget`; of reports: `NodeView.build_report` and `has_same_report_as`
* a backend: its `BackendTraits` in `agent.config.schema`, and `backends.build_backend`
* a thread: an `agent.worker.Worker` that is given the `inbox`
"""
