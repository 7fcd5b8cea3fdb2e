"""pinfold, a node agent that pins containers to exclusive CPUs and NUMA-local memory."""

__version__ = "0.10.0"  # the only definition; run `make generate` after changing it
