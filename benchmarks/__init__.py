"""Benchmarks, each compared with a peer or a simple implementation: `python -m benchmarks [NAME...]`.

They never assert on timings. `suite` lists them, and `record` saves the results. Each package has one subject, in which `bench_*`
are the benchmarks and `growth_*` the scaling curves. `harness` has what they share.
"""
