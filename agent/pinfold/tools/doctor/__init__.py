"""The checks of `pinfold doctor`. Each reads the node, changes nothing, and returns a `CheckResult` with a severity and a hint.

Start in node_requirements.py. To add a check, write a function here, and call it from `run_checks` in commands/doctor.py,
which sets the order and prints the results.

| to change | edit |
| --- | --- |
| what the kernel, cgroups and systemd must offer, or which software conflicts | node_requirements.py |
| when the agent counts as hung, crashed or stopped | agent_health.py |
| the findings about a configuration, also of `pinfold config check` | config_findings.py |
| the check of the container runtime | runtime.py |
| whether containers start pinned after a reboot | reboot.py |
| the programs that depend on the kubelet's static policy | kubelet_dependents.py |
| the checks of CPU tokens and resource claims | tokens.py, resource_claims.py |
"""
