"""What the host's systemd units and processes do by themselves, which pinning and evictions must respect.

confinement.py finds the units that are confined to certain CPUs, and own_affinity.py the processes that confine themselves.
isolated_pins.py decides when the host leaves a pin's CPUs, and requested_affinity.py what its threads keep meanwhile.
start_commands.py finds `taskset` in the commands of a service, whose scripts shell_words.py and shell_flow.py read.
unit_graph.py decides which units stop and return with an evicted one.
"""
