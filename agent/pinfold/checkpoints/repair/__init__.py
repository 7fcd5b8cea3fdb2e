"""Repairs a state that does not match the machine.

apply.py plans and applies the repair steps, which cpus.py and memory.py find; plan.py defines the rules. replacement.py decides
which allocations the affected pods get, and substitution.py exchanges single CPUs for it.
"""
