"""The clients of the container runtime: cri.py lists and updates containers, and nri.py receives their events.

The start gate in daemon/gate/ answers those events. stored_cpusets.py replaces the cpusets that the runtime and systemd
remember, when pinfold leaves the node.
"""
