"""Resolves the configuration against the machine and the kubelet. Nothing here uses the reconcile loop.

Start in managers.py. It builds the settings of the resource managers, as sources.py, servers.py and cgroups.py do for those
components. ignored.py and ineffective.py find settings without an effect, and kubelet/ compares the settings with the
kubelet's. The agent, the commands and the migration share this package.
"""
