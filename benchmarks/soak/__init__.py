"""The soak test: checks for leaks, log storms and idle wake-ups in an hour of simulated and ten minutes of real churn.

* Simulated: after every iteration, no CPU may have two owners, be both exclusive and shared, be in no pool, or belong
  to a deleted pod. At the end, the state file of an empty node must have its initial size.
* Real: `pinfold run` with every server that it talks to. Each of them restarts, and clients hang or stop reading.
* A metric is flat if the slope through the medians of twelve intervals is at most 2.8 standard errors, or if it rises
  by less than a tolerance: 1.5 MiB, 5,000 Python memory blocks, 1 thread, or 4 threads of gRPC's pool.
* Descriptors have no tolerance. They are counted by kind at quiet points, and no count may exceed the first.
* The warm-up is excluded from the fit, because bounded buffers fill and the C heap reaches its peak then. Growth of
  more than 10 MiB during the warm-up is a failure.
* A log storm is an event that is logged more than three times per cause.

The C heap keeps growing ever more slowly after the warm-up, while Python's blocks stay flat, so a much longer run may
report growth. `MALLOC_ARENA_MAX=2`, which the unit sets, helps. A single arena, `MALLOC_TRIM_THRESHOLD_`,
`MALLOC_MMAP_THRESHOLD_` and `malloc_trim` do not slow that growth further.
"""
