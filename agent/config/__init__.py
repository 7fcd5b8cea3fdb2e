"""The agent's configuration: `schema` defines the keys, and `load` merges files, --set flags and defaults.

agent/daemon/settings.py resolves a configuration against a machine's topology.
"""
