"""The node's kubelet: the `settings` that pinfold inherits, and the checks of its `policy`, `devices` and `reservation`.

`advice` says where to change one of its settings. `version` and `partitions` keep what the agent has read in its Node.
"""
