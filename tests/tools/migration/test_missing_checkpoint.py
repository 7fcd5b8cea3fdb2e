"""An import from only one of the kubelet's two checkpoints keeps the CPUs and the memory of every running pod."""

import json

import pytest

from pinfold.checkpoints.formats.kubelet.handover import CPU_FILE, MEMORY_FILE, NEWEST, export, switched_off
from pinfold.commands.cli import main
from pinfold.config.load import load
from pinfold.daemon.decide.rules import build_local_rules
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import Epoch, FirstGrant, PodPhase, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.pods import encode_pod
from pinfold.policies.grants import fresh
from pinfold.reconcile.adoption import EffectiveCpuset, Running, RunningPod, adopt
from pinfold.tools.migration.controller import MigrationController, NodeInfo
from pinfold.tools.migration.importing import BACKUP_DIRECTORY
from tests.config.kubelet.layouts import Host, document
from tests.harness.agents import TWO_SOCKETS
from tests.harness.state_managers import reconcile, started
from tests.policies.nodes import pod

RESERVED = {
    "reservedSystemCPUs": "0",
    "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
    "topologyManagerPolicy": "best-effort",
}
STATIC = {"cpuManagerPolicy": "static", "memoryManagerPolicy": "Static", **RESERVED}
OFF = {"cpuManagerPolicy": "none", "memoryManagerPolicy": "None", **RESERVED}
CONFIG = "/var/lib/kubelet/config.yaml"
SHARED = "0-8,11-31"
# An empty node would place both pods on NUMA node 0.
DB, WEB = pod("db", log="500m"), pod("web", cpu="500m")
CGROUPS = {"db": {"app": "9-10", "log": SHARED}, "web": {"app": SHARED}}


def running(cgroups):
    return {
        uid: {name: EffectiveCpuset(CPUSet.parse(cpus), 0b10) for name, cpus in containers.items()}
        for uid, containers in cgroups.items()
    }


class Node(Host):
    """A node whose kubelet has run these pods with both static policies, and is now stopped and configured with none."""

    def __init__(self, folder, pods=(DB, WEB), cgroups=CGROUPS, **settings):
        super().__init__(folder)
        (self.root / "sys").rename(self.root / "unused")
        (self.root / "sys").symlink_to(TWO_SOCKETS / "sys")
        self.config |= {**STATIC, **settings, "enforcement": {"backend": "none"}}
        self.config["featureGates"] = {"PodLevelResourceManagers": True}
        self.put(CONFIG, document(OFF))
        self.unit("kubelet", f"/usr/bin/kubelet --config {CONFIG}")
        self.kubelet, self.pods, self.running = self.root / "var/lib/kubelet", pods, running(cgroups)
        self.rules = build_local_rules(load(self.file(), {}).config, None)
        managers = self.rules.managers
        self.grants, _ = adopt(managers, fresh(managers), {p.uid: RunningPod(p, self.running[p.uid]) for p in pods})
        records = {each.uid: PodRecord(each, PodPhase.RUNNING) for each in pods}
        self.files = export(State(Epoch(1, "0" * 16), 1, "", self.rules.policy, self.grants, records), NEWEST).files
        for name, data in self.files.items():
            (self.kubelet / name).write_bytes(data)

    def lose(self, name, how="missing"):
        if how == "missing":
            (self.kubelet / name).unlink()
        else:
            (self.kubelet / name).write_bytes(b"" if how == "empty" else switched_off(self.files)[name])

    def import_by(self, way):
        if way == "migration":
            MigrationController(load(self.file(), {}).config, lambda: NodeInfo("1.37", False)).poll()
            return
        listed = self.put("/pods.json", json.dumps([encode_pod(each) for each in self.pods]))
        options = ["--pods", str(listed)] if way == "command with pods" else []
        with pytest.raises(SystemExit) as ended:
            main(["checkpoint", "import", "--apply", "--config", str(self.file()), *options])
        assert ended.value.code == 0

    def start_agent(self, *, before_kubelet=False):
        """Return the agent's state after it has seen the pods."""
        seen = {"running": Running(self.running), "cgroups_seen": True, "sources": frozenset({"apiserver", "pods"})}
        with started(self.folder / "state", self.rules) as manager:
            if before_kubelet:
                reconcile(manager, silent_sources=frozenset({"pods"}), **seen)
                assert manager.state.grants.cpu.held == self.grants.cpu.held
            reconcile(manager, wanted=[DesiredPod(each, "pods") for each in self.pods], **seen)
            return manager.state


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("way", "how"),
    [
        pytest.param(way, how, marks=() if row == column else pytest.mark.long)
        for row, way in enumerate(["command", "command with pods", "migration"])
        for column, how in enumerate(["missing", "empty", "policy none"])
    ],
)
@pytest.mark.parametrize("name", [CPU_FILE, MEMORY_FILE])
def test_pods_keep_what_a_lost_checkpoint_recorded(tmp_path, capsys, caplog, name, how, way):
    node = Node(tmp_path)
    node.lose(name, how)
    node.import_by(way)
    state = node.start_agent()
    assert state.grants == node.grants
    assert state.pods["db"].first == FirstGrant.of(node.grants, "db")
    assert any(name in line and "cgroups" in line for line in (*caplog.messages, capsys.readouterr().out))
    path = node.kubelet / name
    assert not path.exists() or path.read_bytes() == switched_off(node.files)[name], "the kubelet can start"


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", [CPU_FILE, MEMORY_FILE])
@pytest.mark.parametrize(
    "setup",
    [
        pytest.param({}, id="a sidecar in the shared pool"),
        pytest.param(
            {
                "pods": (pod("db", pod_level={"cpu": "4", "memory": "2Gi"}, log="500m"),),
                "cgroups": {"db": {"app": "9-10", "log": "11-12"}},
                "topologyManagerScope": "pod",
            },
            id="a pod-level allocation",
        ),
        pytest.param(
            {
                "pods": (pod("a", cpu="500m"), pod("db")),
                "cgroups": {"a": {"app": "1-8,11-31"}, "db": {"app": "9-10"}},
                "cpuManagerPolicyOptions": {"strict-cpu-reservation": "true"},
            },
            id="one pod in a shared pool without reserved CPUs",
        ),
    ],
)
def test_pods_stay_pinned_if_the_agent_starts_before_the_kubelet(tmp_path, name, setup):
    node = Node(tmp_path, **setup)
    node.lose(name)
    node.import_by("command")
    assert node.start_agent(before_kubelet=True).grants == node.grants


def test_pod_between_two_restarts_gets_exclusive_cpus_again(tmp_path):
    node = Node(tmp_path)
    node.lose(CPU_FILE)
    node.import_by("command")
    del node.running["db"]
    assert len(node.start_agent().grants.cpu.entries["db"]["app"]) == 2


@pytest.mark.long(light=True)
def test_backup_of_an_earlier_import_does_not_replace_a_recreated_checkpoint(tmp_path):
    earlier = Node(tmp_path / "earlier", (pod("db"),), {"db": {"app": "12-13"}})
    node = Node(tmp_path / "now")
    backups = node.folder / "state" / BACKUP_DIRECTORY
    backups.mkdir(parents=True)
    for name in (CPU_FILE, MEMORY_FILE):
        (backups / name).write_bytes(earlier.files[name])
    node.lose(CPU_FILE, "policy none")
    node.import_by("migration")
    assert node.start_agent().grants == node.grants


def test_import_warns_if_neither_a_checkpoint_nor_a_setting_has_the_cpu_policy(tmp_path, capsys):
    node = Node(tmp_path)
    del node.config["cpuManagerPolicy"]
    node.lose(CPU_FILE)
    node.import_by("command")
    assert "if pods have exclusive CPUs, set cpuManagerPolicy: static" in capsys.readouterr().out


def test_import_keeps_the_cpu_policy_that_an_earlier_import_has_saved(tmp_path):
    node = Node(tmp_path)
    del node.config["cpuManagerPolicy"]
    (tmp_path / "config.d").mkdir()
    (tmp_path / "config.d/kubelet.yaml").write_text("cpuManagerPolicy: static\n")
    node.lose(CPU_FILE)
    node.import_by("command")
    assert load(node.file(), {}).config.cpuManagerPolicy == "static"
