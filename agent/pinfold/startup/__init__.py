"""Builds the agent from its configuration, starts its components in order, and stops them in the reverse order.

Within the agent, only this subject imports the optional parts. A component that is disabled is not imported.

Start in run.py, whose function `run` lists the steps.

| to change | edit |
| --- | --- |
| the order of starting and stopping, or the features of the loop | run.py |
| a check that `run`, `config check` and `doctor` share | preflight.py |
| which backend, servers or report targets are built | backends.py, servers.py, reports.py |
| which other programs count as a conflict | other_managers.py |
| when a saved state belongs to another agent | foreign_state.py |
| what `doctor` learns about an agent that has failed | exit_reason.py; last_failure.py has the file |
| the warning about a configuration that is not applied yet | config_watch.py |
"""
