"""Soak: does anything grow, storm or wake up that should not, over an hour of simulated time and ten minutes of real churn.

* Simulated: after every turn no CPU may have two owners, be exclusive and shared, belong to no pool, or to a pod that is gone.
  At the end the state file of an empty node must be as large as at the beginning.
* Real: `pinfold run` with every neighbour; each of them ends and begins again, and clients hang or stop reading.
* Flat: the slope through medians of twelve stretches is not above 2.8 times its error, or the line rises by less than a grain
  (1.5 MiB; 5,000 of Python's blocks; 2 descriptors; 1 thread; 4 threads of gRPC's pool, which grows with the load).
* The warm-up is no part of the line: lists with a bound fill there, and the C library reaches the most that it ever had in use.
  More than 10 MiB in it is wrong.
* A storm is a kind of log line with more than three lines per cause.

The C library's heap keeps growing after the warm-up, less and less, while Python's blocks stay flat, so a much longer run may
report growth. `MALLOC_ARENA_MAX=2` helps, as the unit sets it. One heap, `MALLOC_TRIM_THRESHOLD_`,
`MALLOC_MMAP_THRESHOLD_` and `malloc_trim` gain nothing more.
"""
