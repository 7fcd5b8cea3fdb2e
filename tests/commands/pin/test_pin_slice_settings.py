"""`pinfold pin` and the agent compare the slices of a service. `tests/systemd/test_slice_settings.py` runs the hints."""

import re

import pytest

from pinfold.daemon.pins import host_workloads
from pinfold.errors import AgentError
from tests.harness.service_node import Node

GIB = 1 << 30


@pytest.fixture
def node(tmp_path):
    machine = Node(tmp_path)
    with machine.manager.listening(), machine.agent():
        yield machine


def configure(node, unit, text, **properties):
    """Give a slice a file, and the properties that systemd makes of it."""
    path = node.folder / unit
    path.write_text(f"[Slice]\n{text}\n")
    node.others[unit] = {"FragmentPath": str(path), **properties}
    return path


def list_problems(node, **params):
    return node.host.agent.call("status", params)["problems"]


@pytest.mark.parametrize(
    ("source", "text", "properties", "remedy"),
    [
        ("system.slice", "Later=a b", {}, r"copy that to pinfold\.slice, .*'Later=a b'.*applies to all pins"),
        ("system.slice", "MemoryMax=8G", {"MemoryMax": 8 * GIB}, r"copy that to pinfold\.slice, .*they add up"),
        ("system.slice", "MemoryMax=32M", {"MemoryMax": 32 << 20}, r"out of system\.slice .* Slice=-\.slice"),
        ("system.slice", "AllowedMemoryNodes=0", {"AllowedMemoryNodes": b"\1"}, r"out of system\.slice"),
        ("system-web.slice", "Later=1", {}, r"Later=1 > /etc/\S+/pinfold-pin\.web_a_\w+\.slice\.d/"),
        ("system-web.slice", "MemoryMax=32M", {"MemoryMax": 32 << 20}, r"Slice=system\.slice"),
        ("system-web.slice", "AllowedCPUs=0", {"AllowedCPUs": b"\1"}, r"Slice=system\.slice"),
    ],
)
def test_pin_names_the_setting_that_the_service_would_lose(node, source, text, properties, remedy):
    node.others["web@a.service"] = {"LoadState": "loaded", "Slice": "system-web.slice"}
    configure(node, source, text, **properties)
    with pytest.raises(AgentError, match=re.escape(f"web@a.service would lose {text} of {source}")) as caught:
        node.pin("web@a", cpu="1", memory="1Gi")
    assert re.search(remedy, caught.value.hint), caught.value.hint
    assert (node.pods(), node.files()) == ({}, {})


def test_only_a_pin_with_memory_stays_within_the_memory_limit_of_a_template_slice(node):
    node.others["pg@main.service"] = {"LoadState": "loaded", "Slice": "system-pg.slice"}
    configure(node, "system-pg.slice", "MemoryMax=8G", MemoryMax=8 * GIB)
    with pytest.raises(AgentError, match="would lose MemoryMax=8G"):
        node.pin("pg@main", cpu="1")
    assert "stays within MemoryMax=8G of system-pg.slice" in node.pin("pg@main", cpu="1", memory="1Gi")[-1]


def test_service_may_leave_its_own_slice_if_that_has_only_harmless_settings(node):
    (path := node.folder / "db.service").write_text("[Service]\nSlice=databases.slice\n")
    node.db.update(Slice="databases.slice", FragmentPath=str(path))
    configure(node, "databases.slice", "CPUWeight=50\nIOAccounting=yes\nMemoryMax=infinity\nLater=1\nLater=")
    configure(node, "system.slice", "Later=1")  # the service is not in that slice
    assert node.pin(cpu="1")[0].startswith("db.service: exclusive")


def test_existing_pin_may_be_resized_unless_it_grows_beyond_a_lost_limit(node):
    node.pin(cpu="3")
    configure(node, "system.slice", "CPUQuota=100%", CPUQuotaPerSecUSec=1_000_000)
    assert node.pin(cpu="2")[-1].startswith("Warning: with its pin, db.service loses CPUQuota=100% of system.slice")
    with pytest.raises(AgentError, match="would lose CPUQuota=100%"):
        node.pin(cpu="3")
    assert node.pods()["db"]["cpus"] == "1-2"


def test_later_setting_is_a_problem_until_the_pins_have_it_too(node):
    node.pin(cpu="1")
    path = configure(node, "system.slice", "Later=1")
    status = node.host.agent.call("status", {})
    assert [problem.partition(";")[0] for problem in status["problems"]] == [
        "with its pin, db.service loses Later=1 of system.slice"
    ]
    assert [(each["pods"], each["files"]) for each in status["problemDetails"]] == [(["default/db"], [str(path)])]
    configure(node, "pinfold.slice", "Later=2")
    assert len(list_problems(node)) == 1
    configure(node, "pinfold.slice", "Later=1")
    assert list_problems(node) == []


def test_copy_is_equal_although_systemd_has_reduced_the_networks_of_the_running_original(node):
    wide, covered = (2, b"\x0a\0\0\0", 8), (2, b"\x0a\1\0\0", 16)
    node.others["pinfold_defaults.slice"] = {"IPAddressDeny": []}
    configure(node, "system.slice", "IPAddressDeny=10.0.0.0/8 10.1.0.0/16", IPAddressDeny=[wide])
    configure(node, "pinfold.slice", "IPAddressDeny=10.1.0.0/16", IPAddressDeny=[covered])
    with pytest.raises(AgentError, match="would lose IPAddressDeny="):
        node.pin(cpu="1")
    configure(node, "pinfold.slice", "IPAddressDeny=10.0.0.0/8 10.1.0.0/16", IPAddressDeny=[covered, wide])
    assert node.pin(cpu="1")[0].startswith("db.service: exclusive")


def test_agent_that_nobody_asks_compares_only_when_its_result_is_old(node, monkeypatch):
    node.pin(cpu="1")
    configure(node, "system.slice", "Later=1")
    node.host.agent.call("look", {})
    assert list_problems(node, cached=True) == []
    monkeypatch.setattr(host_workloads, "INHERITANCE_SECONDS", 0.0)
    node.host.agent.call("look", {})
    assert len(list_problems(node, cached=True)) == 1


def test_file_that_the_agent_cannot_see_is_a_problem(node):
    node.pin(cpu="1")
    path = configure(node, "system.slice", "Later=1")
    path.unlink()
    path.symlink_to(node.folder / "hidden")
    (problem,) = list_problems(node)
    assert problem.startswith(f"the settings that db.service inherits are not checked: {path}: No such file")
