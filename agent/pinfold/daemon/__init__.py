"""The running agent. Its reconcile loop makes all decisions in a single thread; startup/run.py builds and starts it.

Start in loop.py. Each iteration has four steps, and each step has a package:

| package | step |
| --- | --- |
| observe/ | collect the pods, containers and devices |
| decide/ | compute the next state, and save it |
| enforce/ | write the cgroups, and verify the result |
| publish/ | update the servers' view, the reports and the log |

Other threads reach the loop through inbox.py, and optional features take part through the hooks of features.py.
INTERNALS.md lists the features and the threads.

| package | job |
| --- | --- |
| gate/ | the start gate, which delays a container until its cpuset is applied |
| control/ | the control socket and its client |
| requests/ | the handlers of the requests on that socket |
| pins/ | the agent's side of `pinfold pin` and `pinfold exec` |
| evictions/ | evicts Kubernetes pods that lack their exclusive resources |

| to change or add | edit |
| --- | --- |
| when the loop runs or retries, and when it counts as stalled | loop.py |
| how a saved state is adapted at startup | initial_state.py |
| how the agent reports its own errors | problems.py |
| the last step of a release | release_cleanup.py |
| a reloadable key | a field of `NodeRules` or `LoopOptions`, set and listed in decide/rules.py |
| data to persist | a method of `StateManager` in decide/state.py that ends in `_commit` |
| an input of the cgroup settings | `EnforcementTarget` in enforcement/target.py |
| a fact for the status | a field of `AgentRuntimeStatus`, set by `build_view` in node_status.py |
| an input of the reports | `build_report` and `has_same_report_as` in status/node_view.py |
| a thread | a `Worker` of support/process/worker.py that is given the inbox |
"""
