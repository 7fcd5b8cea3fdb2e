"""`pinfold checkpoint migrate` on a simulated node with a kubelet's process, systemd unit and files."""

import json
import logging
from itertools import count

import pytest

from pinfold.checkpoints.direct_access import read_state
from pinfold.checkpoints.formats.kubelet.allocated_pods import PodAllocation, write_allocated_pods
from pinfold.checkpoints.formats.kubelet.cpu_manager import CPUVersion, write_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.device_manager import DEVICE_FILE
from pinfold.checkpoints.formats.kubelet.handover import ALLOCATED_FILE, CPU_FILE, read_files
from pinfold.config.schema import Config
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState
from pinfold.support.kube.access import AccessError
from pinfold.tools.migration.controller import MigrationController, NodeInfo
from pinfold.tools.migration.timing import MigrationStep, StaticPolicyFlags, decide_migration
from tests.config.kubelet.layouts import Host, document
from tests.harness.agents import Agent, launched, pod_text
from tests.harness.pods import guaranteed

CONFIG = "/var/lib/kubelet/config.yaml"
HELD = CPUState(CPUSet.parse("0-1,4-7"), {"uid-db": {"main": CPUSet.parse("2-3")}})
STATIC = {"cpuManagerPolicy": "static", "kubeReserved": {"cpu": "1"}}


class Node(Host):
    """A simulated node, seen from a container. Its kubelet has no systemd unit and has allocated CPUs 2-3 to a pod."""

    def __init__(self, folder, kubelet=STATIC, *, pod_level_pods=False, **own):
        super().__init__(folder)
        self.config |= {**STATIC, "enforcement": {"backend": "none"}, **own}
        self.facts = NodeInfo("1.34", pod_level_pods)
        self.put(CONFIG, document(kubelet))
        self.run("kubelet", "kubelet", "--config", CONFIG)
        self.state.write_bytes(write_cpu_checkpoint("static", HELD, CPUVersion.V2))
        minutes = count(step=600)
        self.migration = MigrationController(Config.model_validate(self.config), self._facts, lambda: next(minutes))

    def _facts(self):
        if self.facts is None:
            raise AccessError("the API server is down")
        return self.facts

    def restart(self, settings):
        """Stop the kubelet, change its config, run the migration, and start the kubelet again."""
        self.migration.poll()
        self.stop()
        self.put(CONFIG, document(settings))
        is_ready, written = self.migration.poll(), self.state.read_bytes()
        self.run("kubelet", "kubelet", "--config", CONFIG)
        self.state.write_bytes(written)
        return is_ready

    @property
    def policy(self):
        return "static" if b'"static"' in self.state.read_bytes() else "none"


@pytest.fixture
def logged(caplog):
    caplog.set_level(logging.INFO, "pinfold")
    return lambda: "\n".join(f"{each.message} {each.facts.get('hint', '')}" for each in caplog.records)


@pytest.mark.parametrize(
    ("written", "configured", "step"),
    [
        ("cpu", "cpu", MigrationStep.WAIT),
        ("", "", MigrationStep.WAIT),
        ("cpu memory", "", MigrationStep.IMPORT),
        ("memory", "", MigrationStep.IMPORT),
        ("", "cpu memory", MigrationStep.EXPORT),
        ("cpu", "cpu memory", MigrationStep.EXPORT),
        ("cpu memory", "memory", MigrationStep.UNSUPPORTED),
        ("", "cpu", MigrationStep.UNSUPPORTED),
    ],
)
def test_migration_step_is_chosen_from_kubelet_and_pinfold_policies(written, configured, step):
    def policies(text):
        return StaticPolicyFlags("cpu" in text, "memory" in text)

    assert decide_migration(policies(written), policies(configured), policies("cpu memory")) is step


def test_migration_preserves_allocations_while_the_api_server_is_down(tmp_path, logged):
    node = Node(tmp_path)
    assert node.migration.poll()
    node.facts = None
    assert node.restart({})
    assert (node.policy, read_state(tmp_path / "state").grants.cpu) == ("none", HELD)
    assert node.restart(STATIC)
    assert read_files({CPU_FILE: node.state.read_bytes()}).grants.cpu == HELD
    assert "to roll back, restart the kubelet with {cpuManagerPolicy: static, kubeReserved: {cpu: '1'}}" in logged()


def test_log_names_scylladbs_node_tuning_until_it_has_ended(tmp_path, logged, caplog):
    node = Node(tmp_path)
    node.put("/proc/40/cmdline", "/scylla-operator/usr/bin/scylla-operator\0node-setup-daemon\0--loglevel=2\0")
    assert node.migration.poll()
    assert all(text in logged() for text in ("ready to import", "do not start", "disableOptimizations: true"))
    caplog.clear()
    node.put("/proc/40/cmdline", "")
    node.migration.poll()
    assert "ready to import" in logged()
    assert "ScyllaDB" not in logged()


def test_rollback_keeps_the_kubelets_fractional_cpu_reservation(tmp_path, logged):
    half = {"kubeReserved": {"cpu": "500m"}}
    node = Node(tmp_path, STATIC | half)
    node.restart(half)
    node.migration.poll()
    assert "to roll back, restart the kubelet with {cpuManagerPolicy: static}" in logged()


def test_kubelet_restart_with_the_same_policy_changes_nothing(tmp_path):
    node = Node(tmp_path)
    assert node.restart(STATIC)
    assert node.policy == "static"
    assert not (tmp_path / "state").exists()


def test_state_is_not_converted_until_the_kubelet_is_stopped(tmp_path, logged):
    node = Node(tmp_path)
    node.put(CONFIG, document({}))
    node.migration.poll()
    assert node.policy == "static"
    assert "waiting for the kubelet to restart" in logged()


def test_edited_kubelet_unit_takes_precedence_over_old_process_flags(tmp_path):
    node = Node(tmp_path, {"kubeReserved": {"cpu": "1"}})
    node.put("/proc/700/cmdline", "\0".join(["kubelet", "--config", CONFIG, "--cpu-manager-policy=static"]))
    host = Host(tmp_path / "outside")  # a container reaches the unit only through /proc
    host.unit("kubelet", f"/usr/bin/kubelet --config {CONFIG}")
    host.put(CONFIG, document({}))
    (node.root / "proc/1").mkdir()
    for pid in (1, 700):
        (node.root / f"proc/{pid}/root").symlink_to(host.root)
    node.state = node.state.rename(host.root / "var/lib/kubelet/cpu_manager_state")
    node.migration.poll()
    node.stop()
    node.migration.poll()
    assert node.policy == "none"


def test_unreadable_kubelet_config_is_not_treated_as_policy_none(tmp_path, logged):
    node = Node(tmp_path)
    node.migration.poll()
    node.stop()
    (node.root / CONFIG[1:]).unlink()
    assert not node.migration.poll()
    assert node.policy == "static"
    assert "the kubelet's settings were not found" in logged()


@pytest.mark.long(light=True)
def test_import_stops_the_agent_and_replaces_its_state(tmp_path):
    node = Node(tmp_path)
    with launched(Agent(tmp_path, {"node": node.config["node"]})) as agent:
        agent.manifest("other", pod_text("other", "1"))
        agent.until_pod("other")
        assert node.restart({})
        assert agent.process.wait(30) == 0
    assert read_state(tmp_path / "state").grants.cpu == HELD


@pytest.mark.parametrize(
    ("kubelet", "options", "missing"),
    [
        ({"reservedSystemCPUs": "0-1"}, {}, "{reservedSystemCPUs: 0-1}"),
        ({"kubeReserved": {"cpu": "2"}}, {}, "{kubeReserved: {cpu: '2'}"),
        ({"topologyManagerPolicy": "restricted"}, {}, "{topologyManagerPolicy: restricted}"),
        ({}, {"pod_level_pods": True}, "{featureGates: {PodLevelResourceManagers: false}}"),
        ({}, {"reservedSystemCPUs": "2"}, "do not fit pinfold's configuration"),
    ],
)
def test_node_is_not_ready_while_pinfold_and_kubelet_settings_differ(tmp_path, logged, kubelet, options, missing):
    assert not Node(tmp_path, STATIC | kubelet, **options).migration.poll()
    assert missing in logged()


def test_log_says_what_pods_with_devices_would_lose(tmp_path, logged):
    policy = {"topologyManagerPolicy": "restricted"}
    assert Node(tmp_path, STATIC | policy, **policy).migration.poll()
    assert "without knowing where CPUs are free" in logged()


def test_reserved_cpus_setting_is_optional_when_the_default_matches_the_kubelet(tmp_path):
    assert Node(tmp_path, STATIC | {"reservedSystemCPUs": "0"}).migration.poll()


def test_rollback_is_blocked_when_kubelet_policies_do_not_match(tmp_path, logged):
    node = Node(tmp_path)
    node.restart({})
    assert not node.restart(STATIC | {"memoryManagerPolicy": "Static"})
    assert node.policy == "none"
    assert "to roll back, set cpuManagerPolicy: static and memoryManagerPolicy: None" in logged()


STRICT = STATIC | {"topologyManagerPolicy": "single-numa-node"}


def grow_db(node):
    """Save the kubelet's record of a resize from 2 to 3 CPUs, which pinfold has not followed."""
    allocated = {"uid-db": PodAllocation({"main": guaranteed("3").resources})}
    node.state.with_name(ALLOCATED_FILE).write_bytes(write_allocated_pods(allocated))


def test_logged_rollback_settings_follow_the_pods_at_once(tmp_path, logged):
    node = Node(tmp_path, STRICT, **STRICT)
    node.restart({})
    migration = MigrationController(Config.model_validate(node.config), lambda: node.facts, lambda: 0.0)
    migration.poll()
    assert "best-effort" not in logged()
    grow_db(node)
    assert migration.poll()
    assert "restart the kubelet with {cpuManagerPolicy: static, topologyManagerPolicy: best-effort" in logged()
    assert "would terminate uid-db" in logged()


def test_nothing_is_exported_to_a_kubelet_that_would_terminate_a_pod(tmp_path, logged):
    node = Node(tmp_path, STRICT, **STRICT)
    node.restart({})
    grow_db(node)
    assert not node.restart(STRICT)
    assert node.policy == "none"
    assert "add {topologyManagerPolicy: best-effort} to the kubelet config" in logged()
    node.restart(STRICT | {"topologyManagerPolicy": "best-effort"})
    assert read_files({CPU_FILE: node.state.read_bytes()}).grants.cpu == HELD


RESTRICTED = {"topologyManagerPolicy": "restricted"}
GPU = "example.com/gpu"


def run_pod_with_gpus(folder, kubelet, gpus, gpus_per_node):
    """Return a node under pinfold whose pod has CPUs and this many GPUs on each of the two NUMA nodes."""
    node = Node(folder, STATIC | RESTRICTED, **RESTRICTED)
    held = CPUState(CPUSet.parse("0,6-7"), {"uid-db": {"main": CPUSet.parse("1-5")}})
    node.state.write_bytes(write_cpu_checkpoint("static", held, CPUVersion.V2))
    node.restart(kubelet)
    devices = {numa: [f"gpu{numa}-{index}" for index in range(gpus_per_node)] for numa in "01"}
    assigned = {numa: ids[:count] for (numa, ids), count in zip(devices.items(), gpus, strict=True)}
    entry = {"PodUID": "uid-db", "ContainerName": "main", "ResourceName": GPU, "DeviceIDs": assigned}
    checkpoint = {"PodDeviceEntries": [entry], "RegisteredDevices": {GPU: devices["0"] + devices["1"]}}
    node.put(f"/var/lib/kubelet/{DEVICE_FILE}", json.dumps({"Data": checkpoint}))
    return node


@pytest.mark.parametrize(
    ("before", "gpus", "policy"), [({}, (4, 2), "none"), (RESTRICTED, (4, 2), "static"), ({}, (4, 4), "static")]
)
def test_new_topology_policy_is_checked_against_the_one_that_chose_the_devices(tmp_path, logged, before, gpus, policy):
    node = run_pod_with_gpus(tmp_path, before, gpus, 4)
    node.migration.poll()
    node.put(CONFIG, document(RESTRICTED))  # the running kubelet has not read this
    node.restart(STATIC | RESTRICTED)
    assert (node.policy, "would terminate uid-db" in logged()) == (policy, policy == "none")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("gpus", "gpus_per_node", "policy"),
    [((1, 1), 4, "none"), ((4, 1), 4, "static"), ((2, 2), 4, "none"), ((1, 1), 1, "static")],
)
def test_unknown_topology_policy_blocks_only_a_pod_whose_devices_fit_fewer_nodes(tmp_path, gpus, gpus_per_node, policy):
    node = run_pod_with_gpus(tmp_path, {}, gpus, gpus_per_node)
    node.stop()
    node.put(CONFIG, document(STATIC | RESTRICTED))
    node.unit("kubelet", f"/usr/bin/kubelet --config {CONFIG}")
    MigrationController(Config.model_validate(node.config), lambda: node.facts).poll()
    assert node.policy == policy


def test_log_names_the_flag_that_overrides_a_rollback_setting(tmp_path, logged):
    node = Node(tmp_path)
    node.restart({})
    grow_db(node)
    node.put("/proc/700/cmdline", "\0".join(["kubelet", "--config", CONFIG, "--topology-manager-policy=restricted"]))
    node.migration.poll()
    assert "topologyManagerPolicy is set by the kubelet's --topology-manager-policy" in logged()
