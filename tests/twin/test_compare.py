"""The comparison of the twin tests overlooks nothing."""

import pytest

from tests.docs.pages import ROOT
from tests.twin import host
from tests.twin.compare import Allowed, unexplained

KUBELET = {"db/main": {"cpu.max": "max", "memory.oom.group": "1"}}


@pytest.mark.parametrize(
    ("pinfold", "expected"),
    [
        pytest.param(KUBELET, 0, id="equal"),
        pytest.param({"db/main": {"cpu.max": "max", "memory.oom.group": "0"}}, 1, id="another value"),
        pytest.param({"db/main": {"cpu.max": "max"}}, 1, id="a missing setting"),
        pytest.param({**KUBELET, "web/main": {"cpu.max": "max"}}, 1, id="another subject"),
        pytest.param({}, 2, id="a missing subject"),
    ],
)
def test_every_difference_is_reported(pinfold, expected):
    assert len(unexplained("start", KUBELET, pinfold)) == expected


def test_allowed_difference_covers_only_its_own_setting_and_values():
    allowed = [Allowed("pod-level-quota", "*/main", "cpu.*", lambda each: each.pinfold == "50000")]
    assert unexplained("start", KUBELET, {"db/main": {"cpu.max": "50000", "memory.oom.group": "0"}}, allowed) == [
        "after start: memory.oom.group of db/main is '1' without pinfold, '0' with pinfold"
    ]
    assert len(unexplained("start", KUBELET, {"db/main": {"cpu.max": "1", "memory.oom.group": "1"}}, allowed)) == 1


def test_allowed_difference_needs_a_row_in_the_manual():
    with pytest.raises(AssertionError, match="no row for"):
        unexplained("start", KUBELET, KUBELET, [Allowed("not-documented", "*", "*")])


@pytest.mark.parametrize("effect", host.EFFECTS)
def test_manual_states_each_allowed_effect_on_a_host(effect):
    page, words = host.EFFECTS[effect]
    assert words in " ".join((ROOT / "docs" / page).read_text(encoding="utf-8").split())
    assert unexplained("start", KUBELET, KUBELET, [Allowed(effect, "*", "*")], host.EFFECTS) == []
