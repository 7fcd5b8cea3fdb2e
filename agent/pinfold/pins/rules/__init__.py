"""What a service's own settings and scripts do, which a pin must respect.

start_commands.py finds `taskset` and `numactl` in the commands of a service, whose scripts shell_words.py and shell_flow.py
read. slice_settings.py finds what the service loses by leaving its slice, and slice_copies.py says how to restore that.
"""
