"""Real cgroups and a real runtime: container starts, and the latency of a pinned process."""
