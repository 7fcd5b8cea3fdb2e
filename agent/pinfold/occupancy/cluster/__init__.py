"""A node as the cluster sees it, derived without I/O from what its agent has published. Start in nodes.py.

The kubectl plugin (tools/kubectl/) and the scheduler extender (parts/scheduler/) share this package.
"""
