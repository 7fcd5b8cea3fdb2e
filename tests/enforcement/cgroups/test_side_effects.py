"""Writing a cpuset changes nothing else in a kubelet's cgroups, although systemd rewrites a cgroup with each property."""

import errno
import os
import shutil
from contextlib import suppress

import pytest

from pinfold.enforcement.cgroups.preserve import preserve_oom_groups
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_units import NARROW, QOS, Subtree

POD = QOS / "kubepods-burstable-podu_1.slice"
SCOPE = POD / f"cri-containerd-{'a' * 64}.scope"
ALL_CPUS = CPUSet.parse("0-7")
PINNED = Settings(CPUSet.parse("2-3"), 0b10, NO_LIMIT)
WRITTEN_DIRECTLY = {"memory.oom.group": "1", "cpu.max": "12340 100000", "memory.high": "4096", "io.weight": "default 7"}


class Node(Subtree):
    """A pod whose cgroups have values that systemd does not know."""

    def __init__(self, root):
        super().__init__(root)
        self.units = root / TRANSIENT_UNITS
        self.units.mkdir(parents=True)
        self.hierarchy.create(SCOPE)
        self.kernel.run(SCOPE, 7)
        for group in (POD, SCOPE):
            (self.units / group.name).touch()
            self.tell(group, {"CPUQuotaPerSecUSec": ("t", 130_000)})
            for name, text in WRITTEN_DIRECTLY.items():
                self.kernel.write(self.kernel.root / group / name, text)

    def others(self, group):
        return {name: self.says(group, name) for name in WRITTEN_DIRECTLY}

    def drop_ins(self):
        files = (self.units / f"{SCOPE.name}.d").glob("*")
        return {each.name: each.read_text().splitlines()[1:] for each in files}


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    with made.manager.listening():
        yield made


@pytest.mark.parametrize("group", [POD, SCOPE], ids=["pod", "container"])
@pytest.mark.parametrize(
    "operation",
    [
        lambda writer, group: writer.write(group, NARROW),
        lambda writer, group: writer.persist_as_properties({group: NARROW}),
        lambda writer, group: writer.clear_cpuset_properties(ALL_CPUS, [group]),
    ],
    ids=["pinning", "start", "release"],
)
def test_other_settings_are_kept(node, group, operation):
    operation(node.writer, group)
    node.writer.load_cpusets([group])
    assert node.others(group) == WRITTEN_DIRECTLY
    assert node.asked == (["SetUnitProperties"] if group == POD else []), "a call would revoke a container's devices"


def test_resize_by_the_kubelet_during_a_write_is_not_reverted(node):
    act = node.manager.act

    def resize_first(member, body):
        (node.units / f"{POD.name}.d/50-MemoryMax.conf").touch()
        node.tell(POD, {"MemoryMax": ("t", 8192)})
        return act(member, body)

    node.manager.act = resize_first
    node.writer.write(POD, NARROW)
    node.writer.load_cpusets([POD])
    assert (node.says(POD, "memory.max"), node.says(POD, "cpu.max")) == ("8192", "12340 100000")


def test_container_settings_are_stored_as_drop_ins(node):
    node.writer.write(SCOPE, PINNED)
    assert node.drop_ins() == {
        "50-AllowedCPUs.conf": ["[Scope]", "AllowedCPUs=", "AllowedCPUs=2-3"],
        "50-AllowedMemoryNodes.conf": ["[Scope]", "AllowedMemoryNodes=", "AllowedMemoryNodes=1"],
        "50-CPUQuota.conf": ["[Scope]", "CPUQuota="],
    }
    node.writer.write(SCOPE, Settings(ALL_CPUS, 0b11, 12_340))
    node.writer.clear_cpuset_properties(ALL_CPUS)
    assert [lines[1:] for _, lines in sorted(node.drop_ins().items())] == [
        ["AllowedCPUs="],
        ["AllowedMemoryNodes="],
        ["CPUQuota=13%"],
    ]


@pytest.mark.parametrize("restarts", [False, True])
def test_drop_ins_are_removed_only_after_the_scope_has_stopped(node, restarts):
    node.writer.write(SCOPE, PINNED)
    for _ in range(2):
        node.writer.persist_as_properties({})
    assert len(node.drop_ins()) == 3
    (node.units / SCOPE.name).unlink()
    (foreign := node.units / "other.scope.d/50-AllowedCPUs.conf").parent.mkdir()
    foreign.write_text("[Scope]\nAllowedCPUs=1\n")
    (UnitWriter(node.hierarchy, node.bus) if restarts else node.writer).persist_as_properties({})
    assert {each.name for each in node.units.iterdir()} == {POD.name, "other.scope.d"}
    assert foreign.exists()


def test_container_is_pinned_with_a_warning_if_its_drop_in_cannot_be_written(node):
    (obstacle := node.units / f"{SCOPE.name}.d").touch()
    node.writer.write(SCOPE, NARROW)
    assert (node.says(SCOPE), node.asked) == ("0-2", [])
    assert "make /run/systemd/transient writable" in node.writer.list_warnings()[0]
    obstacle.unlink()
    node.writer.persist_as_properties({SCOPE: NARROW})
    assert (list(node.drop_ins()), node.writer.list_warnings()) == (["50-AllowedCPUs.conf"], ())


@pytest.mark.parametrize("is_own", [False, True])
def test_systemd_writes_a_container_that_the_agent_may_not_write(node, is_own):
    node.kernel.run(SCOPE, os.getpid() if is_own else os.getpid() + 1)
    node.kernel.fail["cpuset.cpus"] = errno.EROFS
    node.writer.write(SCOPE, NARROW)
    assert (node.says(SCOPE), node.asked) == ("0-2", ["SetUnitProperties"])
    assert ["revokes devices" in each for each in node.writer.list_warnings()] == ([] if is_own else [True])


@pytest.mark.parametrize(
    ("period", "quota", "expected"),
    [(5000, NO_LIMIT, "max 5000"), (5000, 90_000, "4500 5000"), (5000, 12_300, "12300 100000")],
)
def test_cfs_period_is_kept_if_it_can_express_the_quota(node, period, quota, expected):
    node.kernel.write(node.kernel.root / SCOPE / "cpu.max", f"{period} {period}")
    node.writer.write(SCOPE, Settings(quota_us=quota))
    assert (node.says(SCOPE, "cpu.max"), node.writer.observe(SCOPE).quota_us) == (expected, quota)


@pytest.mark.parametrize("fails", [False, True])
def test_oom_group_is_restored_after_a_reload_only_in_scopes_that_had_it(tmp_path, fails):
    before = {
        "a.slice/grouped.scope": "1\n",
        "a.slice/plain.scope": "0\n",
        "edited.service": "1\n",
        "gone.scope": "1\n",
    }
    paths = {name: tmp_path / "sys/fs/cgroup" / name / "memory.oom.group" for name in before}
    for name, path in paths.items():
        path.parent.mkdir(parents=True)
        path.write_text(before[name])
    with suppress(TimeoutError), preserve_oom_groups(tmp_path):
        shutil.rmtree(paths.pop("gone.scope").parent)
        for path in paths.values():
            path.write_text("0\n")
        if fails:
            raise TimeoutError
    assert [name for name, path in paths.items() if path.read_text() == "1\n"] == ["a.slice/grouped.scope"]
