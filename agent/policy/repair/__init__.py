"""Repairs a state that does not match the machine.

apply.py plans and applies the repair steps, using cpus.py and memory.py; plan.py defines the rules. replacement.py
replaces the hardware that is gone after a reboot.
"""
