"""The loop recognizes what the start gate has added to a pod's cgroup."""

from __future__ import annotations

import pytest

from agent.model.cpuset import CPUSet
from agent.model.state import CPUState, Grants
from agent.policy.cgroups.drift import drift
from agent.policy.cgroups.intents import CgroupOptions, Intents
from agent.policy.cgroups.names import PodCgroup
from agent.policy.cgroups.settings import Observed, Settings
from agent.policy.cgroups.starting import is_extension_for_start


@pytest.mark.parametrize(
    ("configured", "effective", "expected"),
    [
        pytest.param("0-5", "0-5", True, id="gained its exclusive CPUs"),
        pytest.param("0-6", "0-6", False, id="gained another CPU too"),
        pytest.param("", "0-5", False, id="was cleared, and inherits the same CPUs"),
    ],
)
def test_only_a_pods_own_cpus_count_as_an_extension_for_a_start(configured, effective, expected):
    key, pool = PodCgroup("db"), CPUSet.parse("0-3")
    intents = Intents(Grants(CPUState(pool, {"db": {"app": CPUSet.parse("4-5")}})), {}, CgroupOptions())
    (change,) = drift({key: Settings(pool)}, {key: Observed(CPUSet.parse(configured), CPUSet.parse(effective))})
    assert is_extension_for_start(change, intents) is expected
