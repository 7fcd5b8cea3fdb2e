"""The loop recognizes what the start gate has added to a pod's cgroup."""

import pytest

from pinfold.enforcement.rules.drift import drift
from pinfold.enforcement.rules.gate_overlap import is_extension_for_start
from pinfold.enforcement.rules.intents import CgroupOptions, Intents
from pinfold.model.cgroup_names import PodCgroup
from pinfold.model.cgroup_settings import Observed, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState, Grants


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
