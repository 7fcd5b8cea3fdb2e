"""A simulated cluster for `bench_fleet`: its `objects`, its `agents`, and an `accountant` process."""
