"""The agent's configuration: `schema` defines the keys, `files` finds the files, and `load` merges the values.
`single_keys` reads from a configuration that may be invalid. `process_owner` tells whether a process is root's.

agent/pinfold/config/resolve/managers.py resolves a configuration against a machine's topology.
"""
