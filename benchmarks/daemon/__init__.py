"""The running agent: startup, idle cost, pod events and PodResources."""
