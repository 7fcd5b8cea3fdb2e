"""How many pods with GPUs or SR-IOV functions get their CPUs beside them, compared with the static kubelet.

Needs root and `make packages`. It starts the test cluster with real kubelets that are shown two NUMA nodes, and runs the same
seeded pods on each. A sample is one seed's share of aligned pods among the pods with devices. The GPU pods then run again with
resource claims (DRA), and the start of a pod with a claim is timed as in `bench_kubelet`. Pods with 2, 4 and 8 GPUs run
under `best-effort`, where a sample is one seed's share of GPUs that have local CPUs.
"""

import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

import pytest

from benchmarks.cluster.bench_kubelet import estimate_ratio
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e.claim_sequences import Outcome, run_claim_seeds
from tests.e2e.cluster import Cluster
from tests.e2e.device_sequences import Results, compare_in_new_cluster
from tests.e2e.gpu_sequences import GPUPod, run_gpu_seeds
from tests.e2e.timed_nodes import KUBELET, PINFOLD, cluster_with_chart, timed_nodes


def rows(scale: Scale) -> Iterator[Row]:
    try:
        seeds = range(1, scale.pick(5, 1) + 1)
        yield from compare(*compare_in_new_cluster(seeds))
        with cluster_with_chart() as cluster:
            yield from compare_gpus(run_gpu_seeds(cluster, seeds, is_static=True), run_gpu_seeds(cluster, seeds))
            yield from compare_claims(run_claim_seeds(cluster, seeds, is_static=True), run_claim_seeds(cluster, seeds))
            yield compare_starts(time_starts_with_claims(cluster, scale.pick(25, 1)))
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason


def compare(static: Results, plain: Results, with_plugin: Results, defaults: Results | None = None) -> Iterator[Row]:
    """Return one row for each of pinfold's results, with the static kubelet as its reference."""
    setups = {"without the plugin": plain, "with the plugin": with_plugin, "with the chart's defaults": defaults or {}}
    for setup, results in setups.items():
        for what, outcomes in results.items():
            if any(each["misaligned silently"] for each in outcomes):
                raise WrongResultError(f"{what}, {setup}: a pod is misaligned, and `pinfold status` does not say so")
            shares = _percent_aligned(static[what])
            label = f"static kubelet, {_total(static[what])}, {shares.least:.0f} to {shares.most:.0f} %, median"
            reference = Reference(label, shares)
            title = f"{what}, {setup}: {_total(outcomes)}"
            yield Row(title, _percent_aligned(outcomes), "%", reference, compared="p50")


def compare_gpus(static: Sequence[Sequence[GPUPod]], own: Sequence[Sequence[GPUPod]]) -> Iterator[Row]:
    """Return the share of GPUs that have local CPUs, by the number of a pod's GPUs. The arguments have each seed's pods."""
    for pod in chain.from_iterable(own):
        if pod.served_gpus < sum(pod.gpus) and not pod.is_marked:
            raise WrongResultError(f"a GPU has no local CPU, and `pinfold status` does not say so: {pod}")
    for size in (2, 4, 8):
        ours, theirs = _count_served_gpus(own, size), _count_served_gpus(static, size)
        reference = Reference(f"static kubelet, {_total(theirs)}, median", _percent_aligned(theirs))
        yield Row(f"GPUs of pods with {size}: {_total(ours)}", _percent_aligned(ours), "%", reference, compared="p50")


def _count_served_gpus(seeds: Sequence[Sequence[GPUPod]], size: int) -> list[Counter[str]]:
    counts = []
    for pods in seeds:
        served = [pod.served_gpus for pod in pods if sum(pod.gpus) == size]
        if served:
            counts.append(Counter(aligned=sum(served), other=size * len(served) - sum(served)))
    return counts


def compare_claims(static: Sequence[Sequence[Outcome]], own: Sequence[Sequence[Outcome]]) -> Iterator[Row]:
    """Return the aligned shares of the pods with claims. The arguments have the outcomes of each seed."""
    for outcome in chain.from_iterable(own):
        if outcome.had_room and not outcome.is_placed:
            raise WrongResultError("a pod is unplaced, although it fits without its claim")
        if outcome.has_claim and outcome.is_placed and outcome.is_marked == outcome.is_aligned:
            raise WrongResultError(f"`pinfold status` misjudges the alignment of a pod: {outcome}")
    for what, field in (("all pods", "has_claim"), ("pods with free CPUs beside the device", "had_room_beside")):
        ours, theirs = _count_aligned(own, field), _count_aligned(static, field)
        reference = Reference(f"static kubelet, {_total(theirs)}, median", _percent_aligned(theirs))
        yield Row(f"claims, {what}: {_total(ours)}", _percent_aligned(ours), "%", reference, compared="p50")


def _count_aligned(seeds: Sequence[Sequence[Outcome]], field: str) -> list[Counter[str]]:
    counts = []
    for outcomes in seeds:
        selected = [outcome for outcome in outcomes if getattr(outcome, field)]
        counts.append(Counter("aligned" if outcome.is_aligned else "other" for outcome in selected))
    return counts


def time_starts_with_claims(cluster: Cluster, rounds: int) -> dict[str, list[float]]:
    """Return the milliseconds by role. After `rounds`, the two workers are recreated with their roles swapped."""
    samples: dict[str, list[float]] = {KUBELET: [], PINFOLD: []}
    order = random.Random(0)
    for roles in ((KUBELET, PINFOLD), (PINFOLD, KUBELET)):
        with timed_nodes(cluster, roles, with_claims=True) as nodes:
            for node in nodes:
                node.time_start_with_claim()  # a node's first pinned pod is slower
            for _ in range(rounds):
                for node in order.sample(nodes, len(nodes)):
                    samples[node.role].append(node.time_start_with_claim())
    return samples


def compare_starts(samples: Mapping[str, Sequence[float]]) -> Row:
    """Return the row for the result of `time_starts_with_claims`."""
    ratio, low, high = estimate_ratio(samples[PINFOLD], samples[KUBELET], "p50")
    baseline = Figure.of(samples[KUBELET])
    return Row(
        f"start of a pod with a claim, p50 of {len(samples[PINFOLD])}: ratio {ratio:.2f} ({low:.2f} to {high:.2f})",
        Figure.of(samples[PINFOLD]),
        reference=Reference(KUBELET, baseline),
        target=Target("ratio at most 1.05", "p50", 1.05 * baseline.at("p50")),
        compared="p50",
    )


def _percent_aligned(outcomes: Sequence[Counter[str]]) -> Figure:
    return Figure.of(100 * each["aligned"] / each.total() for each in outcomes)


def _total(outcomes: Sequence[Counter[str]]) -> str:
    return f"{sum(each['aligned'] for each in outcomes)} of {sum(each.total() for each in outcomes)} aligned"
