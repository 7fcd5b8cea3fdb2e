"""The pure decisions of host isolation. isolated_pins.py selects the CPUs to leave, and cpus.py plans the writes."""
