"""The host's services and cgroups that an administrator has confined to certain CPUs.

conflicts.py finds those whose CPUs pods have taken, and avoidance.py keeps new exclusive CPUs away from them, and from
the first CPUs of running containers.
"""
