"""A real kubelet keeps every pod after a rollback, and rejects those that its model rejects with pinfold's own settings.

The worker is shown two NUMA nodes that the kernel does not have, so only the kubelet's decisions can be checked.
"""

import json
import os
from dataclasses import replace
from itertools import count

import pytest
import yaml

from pinfold.checkpoints.formats.kubelet.handover import CPU_FILE, MEMORY_FILE, read_files
from pinfold.model.derived import without_key
from pinfold.model.state import Grants
from pinfold.model.versions import parse_minor_version
from pinfold.pods.formats.pods import encode_pod
from tests.e2e.api import API, PODS
from tests.e2e.cluster import KUBELET_CONFIG
from tests.e2e.node import TIMEOUT_SECONDS
from tests.e2e.workloads import IDLE, container, pod
from tests.harness.machines import read_machine
from tests.harness.waiting import wait_until
from tests.tools.migration.rolled_back import CASES, GATE, TWO_SOCKETS, generate_nodes
from tests.tools.migration.starting_kubelet import ALLOCATES

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("migration"), pytest.mark.timeout(1200)]

SEEDS = json.loads(os.environ.get("PINFOLD_ROLLBACK_SEEDS", "[4, 6]"))
POLLING = {"timeout": TIMEOUT_SECONDS, "interval": 0.2}


class Worker:
    """A worker whose kubelet runs only within these methods."""

    def __init__(self, cluster, node):
        self.node, self.api, self.serial = node, API(cluster), count()
        self.config = node.directory / KUBELET_CONFIG
        self.defaults = yaml.safe_load(self.config.read_text())
        version = cluster.read(f"/api/v1/nodes/{node.name}")["status"]["nodeInfo"]["kubeletVersion"]
        self.minor = parse_minor_version(version)
        self.names = {}

    def create(self, node):
        """Run the pods of a simulated node, and return that node with their real UIDs."""
        self.api.request("DELETE", f"{PODS}?gracePeriodSeconds=0")
        uids = {}
        for own in node.pods:
            manifest = pod(
                own.name, nodeName=self.node.name, automountServiceAccountToken=False, terminationGracePeriodSeconds=1
            )
            spec = manifest["spec"] = manifest["spec"] | encode_pod(own)["spec"]
            for listed in (*spec.get("initContainers", ()), *spec["containers"]):
                lasts = listed in spec["containers"] or "restartPolicy" in listed
                listed.update(container(then=IDLE if lasts else "true") | listed)
            uids[own.uid] = self.api.request("POST", PODS, manifest)["metadata"]["uid"]
        self.names = {uids[own.uid]: own.name for own in node.pods}
        self.start({}, {})
        wait_until(lambda: set(self.read_phases()) == {"Running"}, self.read_phases, **POLLING)
        self.node.node("stop", "kubelet")
        return replace(node, state=with_uids(node.state, uids), devices={})

    def read_phases(self):
        return [self.api.request("GET", f"{PODS}/{name}")["status"]["phase"] for name in self.names.values()]

    def start(self, settings, files):
        self.config.write_text(json.dumps(self.defaults | settings))
        for name in (CPU_FILE, MEMORY_FILE):
            self.config.with_name(name).unlink(missing_ok=True)
            if name in files:
                self.config.with_name(name).write_bytes(files[name])
        self.node.node("start", "kubelet")

    def is_running(self):
        return self.node.path(f"/proc/{self.node.path('/run/kubelet.pid').read_text().strip()}").exists()

    def read_rejections(self, uid):
        events = self.api.request("GET", f"/api/v1/namespaces/default/events?fieldSelector=involvedObject.uid={uid}")
        reasons = [event["reason"] for event in events["items"]]
        return [reason for reason in reasons if reason.endswith(("Error", "Affinity")) or reason.startswith("OutOf")]

    def wait_for_admissions(self):
        """Wait for the rejection of a further pod. The kubelet sends its events in order."""
        probe = pod(f"probe-{next(self.serial)}", nodeName=self.node.name, nodeSelector={"no-such": "label"})
        uid = self.api.request("POST", PODS, probe)["metadata"]["uid"]
        wait_until(lambda: self.read_rejections(uid) or not self.is_running(), "the kubelet", **POLLING)

    def find_harm(self, settings, files):
        """Start the kubelet, and return its rejections in the form of the model."""
        self.start(settings, files)
        self.wait_for_admissions()
        self.wait_for_admissions()  # the first probe can be admitted before a pod that was created in the same second
        if not self.is_running():
            return {"kubelet": "exited"}
        harm = {name: reasons[0] for uid, name in self.names.items() if (reasons := self.read_rejections(uid))}
        self.node.node("stop", "kubelet")
        return harm

    def check_rollback(self, node):
        """Roll back, and then do so with pinfold's own settings. Return the harm that those do."""
        settings, files = node.safe(self.minor)
        assert self.find_harm(settings, files) == {}
        saved = {name: self.config.with_name(name).read_bytes() for name in (CPU_FILE, MEMORY_FILE)}
        assert read_files(saved).grants == read_files(files).grants, "the kubelet has changed an allocation"
        if (unchecked := node.unchecked(self.minor)) == (settings, files):
            return {}
        expected, harm = node.find_harm(*unchecked, self.minor), self.find_harm(*unchecked)
        print("model:", expected, "kubelet:", harm)
        certain = {name for name, reason in expected.items() if reason != ALLOCATES}
        # These checks depend on the order of the pods, and on what the earlier ones have taken or left.
        if {*expected.values(), *harm.values()} & {"OutOfcpu", "OutOfmemory", "SMTAlignmentError"}:
            assert bool(certain) <= bool(harm) <= bool(expected)
        else:
            assert certain <= harm.keys() <= expected.keys()
        return harm


def with_uids(state, uids):
    def rename(by_uid):
        return {uids[uid]: value for uid, value in by_uid.items()}

    managers = [
        replace(own, entries=rename(own.entries), pod_entries=rename(own.pod_entries))
        for own in (state.grants.cpu, state.grants.memory)
    ]
    pods = {uid: replace(record, pod=replace(record.pod, uid=uid)) for uid, record in rename(state.pods).items()}
    return replace(state, grants=Grants(*managers), pods=pods)


@pytest.fixture(scope="module")
def worker(machine, guide):
    with machine.worker("node3", machine=TWO_SOCKETS) as node:
        node.node("stop", "kubelet")
        shown = read_machine(TWO_SOCKETS)  # the allocatable memory must be that of this machine too
        total = sum(sizes["memory"] - shown.hugepage_bytes(numa) for numa, sizes in shown.numa_memory.items())
        node.run("sh", "-ec", f"sed '1s/[0-9]* kB/{total >> 10} kB/' /proc/meminfo > /run/meminfo")
        node.run("mount", "--bind", "/run/meminfo", "/proc/meminfo")
        yield Worker(machine, node)


@pytest.mark.parametrize("name", CASES)
def test_kubelet_keeps_the_running_pods_that_pinfolds_own_settings_would_terminate(worker, name):
    case = CASES[name]
    if worker.minor < 36 and GATE.items() <= case.settings.items():  # this kubelet does not know the gate
        case = case._replace(settings=without_key(case.settings, "featureGates"), harmed=set())
    harm = worker.check_rollback(worker.create(case.run()))
    assert bool(harm) == bool(case.harmed)


@pytest.mark.parametrize("seed", SEEDS)
def test_kubelet_agrees_with_its_model_on_states_of_the_lifetime_model(worker, seed):
    nodes = [node for node in generate_nodes(seed, [TWO_SOCKETS], keeps_hardware=True) if not node.plan().obstacles]
    node = max(nodes, key=lambda node: (len(node.find_harm(*node.unchecked())), len(node.pods)))
    if worker.minor < 36:
        node = replace(node, current=without_key(node.current, "featureGates"))
    # OpenShift's kubelet, which is one source of KUBERNETES_BIN, cannot restart with this option even on its own files.
    options = without_key(node.config.cpuManagerPolicyOptions, "strict-cpu-reservation")
    node = replace(node, config=node.config.model_copy(update={"cpuManagerPolicyOptions": options}))
    worker.check_rollback(worker.create(node))
