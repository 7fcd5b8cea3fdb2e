"""Benchmarks, each compared with a peer or a simple implementation: `python -m benchmarks [NAME...]`.

They never assert on timings. `suite` lists them, `bench_*` are the benchmarks, and `growth_*` the scaling curves.
`figure`, `row` and `curve` define the results, and `table`, `plot` and `record` render them.
"""
