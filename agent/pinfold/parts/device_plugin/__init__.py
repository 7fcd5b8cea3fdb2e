"""The device plugin that advertises CPU tokens to the kubelet. `pinfold.reconcile.tokens.cpu_tokens` computes them.

The kubelet waits for a plugin without a timeout, and rejects pods while there is none. So the plugin is a small process of its
own (`process`), which outlives the agent. The agent registers itself only while no such process runs (`in_agent`).

Both use the same gRPC `server`, the same `registration`, and the files of `directory`. The process may use 45 MiB, so these
modules import neither the configuration nor the model of pods.
"""
