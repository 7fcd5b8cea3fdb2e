"""The agent's configuration: `schema` defines the keys, `files` finds the files, and `load` merges the values.
`single_keys` reads from a configuration that may be invalid.

agent/setup/managers.py resolves a configuration against a machine's topology.
"""
