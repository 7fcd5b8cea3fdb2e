"""The start gate: an NRI plugin that makes the runtime delay a container's start until its cpuset is applied.

Start in plugin.py, which answers the runtime in the NRI client's thread.

| to change | edit |
| --- | --- |
| what a starting container waits for | waits.py |
| how long it waits | `begin_event` and `subscribe` in nri_connection.py |
| what goes into a container's spec | specs.py |
| what happens to a container that has started unpinned | late_starts.py |
| how a starting container's cgroup is written | enforcement/start_writer.py |
"""
