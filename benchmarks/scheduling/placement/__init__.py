"""A real control plane with simulated nodes, for measuring and testing the scheduler extender."""
