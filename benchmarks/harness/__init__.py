"""What the benchmarks share: results (`figure`, `row`, `curve`), their output (`table`, `plot`), baselines and load clients."""
