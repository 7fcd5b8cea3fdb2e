"""Resolves the configuration against the machine and the kubelet. Nothing here uses the reconcile loop.

`managers`, `sources` and `servers` build the settings of those components, and `descriptors` scales the connection limits.
`ignored` finds settings without an effect, and `foreign_state` a state that another deployment wrote.
The agent, the commands and the migration share this package.
"""
