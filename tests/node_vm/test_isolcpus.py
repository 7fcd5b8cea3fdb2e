"""`node.isolatedCPUs` and the weight of pinfold's slice on a real kernel; the steps are in `inside_isolcpus.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.node_vm.scenario import Seen, run_scenario, step

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    return run_scenario("inside_isolcpus", pinfold_job, tmp_path_factory.mktemp("isolcpus"), boots=["isolcpus=4-7"])


def test_isolated_cpus_are_in_the_shared_pool_by_default(everything: Seen) -> None:
    seen = step(everything, "ignored")
    assert seen["affinities"] == {"web": list(range(8))}
    assert seen["status"]["ready"]
    assert any("node.isolatedCPUs" in problem for problem in seen["status"]["problems"])


def test_only_exclusive_containers_run_on_isolated_cpus(everything: Seen) -> None:
    seen = step(everything, "exclusive")
    assert seen["affinities"] == {"web": [0, 1, 2, 3], "one": [4], "three": [5, 6, 7]}
    assert (seen["status"]["ready"], seen["status"]["problems"]) == (True, [])
    assert [pod["name"] for pod in seen["status"]["pods"] if pod["unbalanced"]] == ["three"]


def test_slice_cpu_weight_is_proportional_to_allocatable_cpus(everything: Seen) -> None:
    assert step(everything, "ignored")["weight"] == 235  # 6 CPUs
    assert step(everything, "offline")["weight"] == 196
    assert step(everything, "daemon_reload") == {"weight": 196, "CPUWeight": "196"}
