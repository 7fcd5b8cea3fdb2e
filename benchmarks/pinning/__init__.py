"""Real cgroups and a real runtime: cpuset writes, container starts, and the latency of a pinned process."""
