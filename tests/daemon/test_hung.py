"""Hanging disk and cgroup writes: the loop continues, allocations are kept, and a late write counts once it completes."""

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

import pytest

from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.inbox import ChangedInput, Inbox
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.files import TimeLimitedCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy, write_cpus_in_batch
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod, QOSClass
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.manifests import ManifestDirectory, ManifestListing
from pinfold.pods.sources.source import SourceView
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.agents import pod_text
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.faults import StruckOps
from tests.harness.state_managers import rules, started, stored
from tests.harness.waiting import wait_until
from tests.policies.nodes import pod

SOON = 0.05


class CallGate:
    """A gate that blocks calls while it is closed."""

    def __init__(self) -> None:
        self.open = threading.Event()
        self.open.set()

    def pass_through(self, *_: object) -> None:
        assert self.open.wait(60)


@dataclass
class Kubelet:
    """A fake pod source; `instances` has the running containers by ID."""

    pods: list[Pod] = field(default_factory=list)
    instances: dict[str, ContainerCgroup] = field(default_factory=dict)
    name: str = "kubelet"
    deleted: frozenset[str] = frozenset()

    def view(self) -> SourceView:
        wanted = tuple(DesiredPod(each, "kubelet") for each in self.pods)
        return SourceView(wanted, synced=True, instances=dict(self.instances), deleted=self.deleted, heard=1.0)


@pytest.fixture
def disk() -> Iterator[CallGate]:
    tap = CallGate()
    yield tap
    tap.open.set()


def test_hung_disk_does_not_block_status_requests(tmp_path: Path, disk: CallGate) -> None:
    kubelet, inbox = Kubelet([pod("a")]), Inbox()
    with (
        started(tmp_path, files=StruckOps(disk.pass_through), calls=BoundedCalls(SOON, inbox.notify)) as state_manager,
        looping(state_manager, build_no_op_enforcement(), kubelet, inbox=inbox) as daemon,
    ):
        wait_until(lambda: state_manager.state.pods.keys() == {"a"})
        disk.open.clear()
        kubelet.pods.append(pod("b"))
        daemon.inbox.notify()
        assert wait_until(lambda: state_manager.needs_save)
        for _ in range(3):
            assert [each["uid"] for each in daemon.call("status", {})["pods"]] == ["a"], "not stored, so not decided"
        assert daemon.health_checks.is_ready(), "a busy disk is no fault yet"
        kubelet.pods = [pod("a"), pod("c")]  # b has gone while its state was on the way
        kubelet.deleted = frozenset({"b"})
        disk.open.set()
        assert wait_until(lambda: state_manager.state.pods.keys() == {"a", "c"})
        assert daemon.health_checks.is_ready()
        shown = state_manager.state
    assert stored(tmp_path).grants == shown.grants


def test_agent_is_not_ready_while_disk_hangs(tmp_path: Path, disk: CallGate, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.daemon.decide.state._SLOW_WRITE_SECONDS", 0.1)
    monkeypatch.setattr("pinfold.daemon.loop._RETRY_SECONDS", 0.01)
    kubelet, inbox = Kubelet([pod("a")]), Inbox()
    with (
        started(tmp_path, files=StruckOps(disk.pass_through), calls=BoundedCalls(SOON, inbox.notify)) as state_manager,
        looping(state_manager, build_no_op_enforcement(), kubelet, inbox=inbox) as daemon,
    ):
        disk.open.clear()
        kubelet.pods.append(pod("b"))
        daemon.inbox.notify()
        assert wait_until(lambda: not daemon.health_checks.is_ready())
        assert "timed out" in daemon.health_checks.readiness_results()["state"].reason
        assert all(check.ok for check in daemon.health_checks.liveness_results().values())
        disk.open.set()
        assert wait_until(daemon.health_checks.is_ready)
        assert state_manager.state.pods.keys() == {"a", "b"}


def test_state_directory_stays_locked_while_a_write_hangs(tmp_path: Path, disk: CallGate) -> None:
    """If the lock were released, the delayed write could overwrite the next agent's first write."""
    calls = BoundedCalls(SOON)
    with started(tmp_path, files=StruckOps(disk.pass_through), calls=calls) as state_manager:
        disk.open.clear()
        for _ in range(50):
            with pytest.raises(StateWriteError, match="timed out") as raised:
                state_manager.apply_rules(state_manager.rules)
        assert len(raised.traceback) < 5, "what is raised again and again keeps no frame of before"
    with pytest.raises(Exception, match="locked by another pinfold"), started(tmp_path):
        pass
    assert calls.timed_out_count == 1


class SlowKernel(ScriptedV2):
    """A kernel whose writes to files under `hung` block until the gate opens."""

    hung = "nothing"

    def __init__(self, root: Path, tap: CallGate) -> None:
        super().__init__(root)
        self._tap = tap

    def write(self, path: str | Path, text: str) -> None:
        if self.hung in str(path):
            self._tap.pass_through()
        super().write(path, text)


def test_hung_cgroup_write_does_not_block_other_writes(tmp_path: Path, disk: CallGate) -> None:
    kernel = SlowKernel(tmp_path / "cgroup", disk)
    inbox = Inbox()
    calls = BoundedCalls(SOON, lambda: inbox.notify(ChangedInput.CGROUPS))
    hierarchy = detect_hierarchy(kernel.root, TimeLimitedCgroupFiles(calls, kernel))
    groups = KubeletCgroups(hierarchy)
    enforcement = Enforcement(
        enforcer=CgroupEnforcer(hierarchy, groups.find, time.monotonic), hierarchy=hierarchy, kubelet=groups
    )
    kubelet = Kubelet()

    def start(uid: str, ident: str, cpu: str | None = None) -> None:
        made = pod(uid, cpu=cpu) if cpu else pod(uid)
        kubelet.pods = [*kubelet.pods, made]
        group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, uid) / (ident * 64)
        detect_hierarchy(kernel.root, kernel).create(
            group
        )  # the kubelet's writes are not subject to the agent's timeout
        kubelet.instances[ident * 64] = ContainerCgroup(uid, "app")

    def cpus(uid: str, ident: str) -> str:
        group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, uid) / (ident * 64)
        return kernel.read(kernel.root / group / "cpuset.cpus.effective")

    start("shared", "a", "1500m")
    with (
        started(tmp_path / "state") as state_manager,
        looping(state_manager, enforcement, kubelet, inbox=inbox) as daemon,
    ):

        def own(uid: str) -> str:
            return str(state_manager.state.grants.cpu.entries.get(uid, {}).get("app"))

        kernel.hung = "a" * 64
        disk.open.clear()
        start("first", "b", "2")
        daemon.inbox.notify()
        assert wait_until(lambda: cpus("first", "b") == own("first")), "pinned although the write before it hangs"
        start("second", "c", "2")
        daemon.inbox.notify()
        assert wait_until(lambda: cpus("second", "c") == own("second"))
        assert wait_until(
            lambda: "timed out waiting for the kernel" in daemon.health_checks.readiness_results()["enforcement"].reason
        )
        disk.open.set()  # the first write comes now, and says what was right before the second pod
        assert wait_until(lambda: cpus("shared", "a") == str(state_manager.state.grants.cpu.default))
        assert wait_until(daemon.health_checks.is_ready)
        assert calls.timed_out_count == 0


def test_hung_write_of_the_shared_pool_abandons_the_rest_of_its_batch(tmp_path: Path, disk: CallGate) -> None:
    kernel, late = SlowKernel(tmp_path / "cgroup", disk), threading.Event()
    files = TimeLimitedCgroupFiles(BoundedCalls(SOON, late.set), kernel)
    hierarchy, groups = detect_hierarchy(kernel.root, kernel), [PurePosixPath(name) for name in ("stuck", "later")]
    for group in groups:
        hierarchy.create(group)
    kernel.hung = "stuck"
    disk.open.clear()
    assert list(write_cpus_in_batch(hierarchy, files, [(group, CPUSet.parse("0-1")) for group in groups])) == [
        False,
        False,
    ]
    hierarchy.write(groups[1], Settings(CPUSet.parse("2")))  # a newer value
    disk.open.set()
    assert late.wait(60)
    assert str(hierarchy.observe(groups[1]).cpus) == "2"


def test_batch_reports_cpus_that_are_accepted_but_not_effective(tmp_path: Path) -> None:
    kernel = ScriptedV2(tmp_path / "cgroup")
    hierarchy, groups = (
        detect_hierarchy(kernel.root, kernel),
        [PurePosixPath(name) for name in ("narrow/a", "b", "gone")],
    )
    for group in groups[:2]:
        hierarchy.create(group)
    hierarchy.write(groups[0].parent, Settings(CPUSet.parse("0")))
    files = TimeLimitedCgroupFiles(BoundedCalls(60), kernel)
    assert list(write_cpus_in_batch(hierarchy, files, [(group, CPUSet.parse("0-1")) for group in groups])) == [
        False,
        True,
        False,
    ]


class HangingManifests(ManifestDirectory):
    """A manifest directory on a file system that responds only while the gate is open."""

    def __init__(self, path: Path, tap: CallGate) -> None:
        super().__init__(path)
        self._tap = tap

    def list_pods(self) -> ManifestListing:
        self._tap.pass_through()
        found = super().list_pods()
        self.on_device = False
        return found


def test_pods_are_kept_while_manifest_file_system_hangs(
    tmp_path: Path, disk: CallGate, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "manifests").mkdir()
    (tmp_path / "manifests" / "a.yaml").write_text(pod_text("a", "2"))
    monkeypatch.setattr(
        "pinfold.daemon.observe.observer.ManifestDirectory", lambda path, queue_label: HangingManifests(path, disk)
    )
    inbox, options = Inbox(), LoopOptions(manifests=tmp_path / "manifests")
    with (
        started(tmp_path / "state", rules(options=options), calls=BoundedCalls(SOON, inbox.notify)) as state_manager,
        looping(state_manager, build_no_op_enforcement(), inbox=inbox) as daemon,
    ):

        def names() -> list[str]:
            return [each["name"] for each in daemon.call("status", {})["pods"]]

        daemon.inbox.notify()
        assert wait_until(lambda: names() == ["a"])
        disk.open.clear()
        (tmp_path / "manifests" / "b.yaml").write_text(pod_text("b", "2"))
        daemon.inbox.notify()
        assert wait_until(lambda: any("timed out" in each for each in daemon.call("status", {})["problems"]))
        assert names() == ["a"]
        disk.open.set()
        assert wait_until(lambda: names() == ["a", "b"])
