"""How many pods with GPUs or SR-IOV functions get their CPUs beside them, compared with the static kubelet.

Needs root and `make packages`. It starts the test cluster with real kubelets that are shown two NUMA nodes, and runs the same
seeded pods on each. A sample is one seed's share of aligned pods among the pods with devices.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row
from tests.e2e.device_sequences import Results, compare_in_new_cluster


def rows(scale: Scale) -> Iterator[Row]:
    try:
        yield from compare(*compare_in_new_cluster(range(1, scale.pick(5, 1) + 1)))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason


def compare(static: Results, plain: Results, with_plugin: Results) -> Iterator[Row]:
    """Return one row for each of pinfold's results, with the static kubelet as its reference."""
    for setup, results in (("without the plugin", plain), ("with the plugin", with_plugin)):
        for what, outcomes in results.items():
            if any(each["misaligned silently"] for each in outcomes):
                raise WrongResultError(f"{what}, {setup}: a pod is misaligned, and `pinfold status` does not say so")
            shares = _percent_aligned(static[what])
            label = f"static kubelet, {_total(static[what])}, {shares.least:.0f} to {shares.most:.0f} %, median"
            reference = Reference(label, shares)
            title = f"{what}, {setup}: {_total(outcomes)}"
            yield Row(title, _percent_aligned(outcomes), "%", reference, compared="p50")


def _percent_aligned(outcomes: Sequence[Counter[str]]) -> Figure:
    return Figure.of(100 * each["aligned"] / each.total() for each in outcomes)


def _total(outcomes: Sequence[Counter[str]]) -> str:
    return f"{sum(each['aligned'] for each in outcomes)} of {sum(each.total() for each in outcomes)} aligned"
