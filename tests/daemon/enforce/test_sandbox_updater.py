"""The specs of sandboxed containers: at their creation and update through NRI, and through the CRI while they run."""

import itertools
from contextlib import ExitStack, contextmanager
from copy import deepcopy

import pytest

from pinfold.config.schema import EnforcementSection
from pinfold.daemon.enforce.sandbox_updater import start_sandbox_updater
from pinfold.enforcement.formats.nri import Event
from pinfold.model.cpuset import CPUSet
from pinfold.proto import cri_runtime_v1_pb2 as cri
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.daemon.scripted_node import Node
from tests.enforcement.runtime.sandbox_runtime import sandbox_runtime
from tests.harness.start_gate import gated, request
from tests.harness.state_managers import rules
from tests.harness.waiting import wait_until
from tests.policies.nodes import machine, managers, pod

KATA = {"sandboxed_handlers": ["kata*"], "updates_sandboxes": True}


def sandboxed(uid, handler="kata-qemu", **fields):
    message = request(uid, **fields)
    message.pod.runtime_handler = handler
    return message


def create(node, message):
    payload = node.runtime.call("CreateContainer", message).payload
    return nri.CreateContainerResponse.FromString(payload).adjust.linux.resources.cpu


def update(node, message):
    updates = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", message).payload).update
    return updates[0].linux.resources.cpu if updates else nri.LinuxCPU()


def test_sandboxed_container_gets_its_cpus_and_memory_nodes_at_creation_and_update(tmp_path):
    under = rules(managers(machine({0: "0-7"}), memory_policy="Static"))
    with gated(tmp_path, under, **KATA) as node:
        assert node.runtime.events & 1 << (Event.UPDATE_CONTAINER - 1)
        for cpu in (create(node, sandboxed("db")), update(node, sandboxed("db"))):
            assert (cpu.cpus, cpu.mems, cpu.quota.value) == ("1", "0", -1)


@pytest.mark.parametrize(
    ("quota", "period", "answer"), [(200_000, 100_000, 0), (100_000, 100_000, -1), (50_000, 50_000, -1)]
)
def test_update_keeps_its_quota_only_if_it_changes_the_cpu_limit(tmp_path, quota, period, answer):
    with gated(tmp_path, **KATA) as node:
        subject = sandboxed("db")
        resources = {"cpu": {"quota": {"value": quota}, "period": {"value": period}}}
        message = nri.UpdateContainerRequest(pod=subject.pod, container=subject.container, linux_resources=resources)
        assert update(node, message).quota.value == answer


def test_other_handlers_and_released_nodes_keep_their_spec(tmp_path):
    with gated(tmp_path, **KATA) as node:
        for handler in ("", "runc", "nvidia", "not-kata"):
            assert create(node, sandboxed("db", handler)) == update(node, sandboxed("db", handler)) == nri.LinuxCPU()
        assert update(node, sandboxed("not-adopted")) == nri.LinuxCPU()
        node.daemon.call("release", {"apply": True})
        assert create(node, sandboxed("db")) == update(node, sandboxed("db")) == nri.LinuxCPU()


@pytest.mark.parametrize(("updates", "expected"), [(True, "0,2-7"), (False, "")])
def test_shared_pod_gets_the_shared_pool_only_if_its_spec_can_follow_it(tmp_path, updates, expected):
    with gated(tmp_path, sandboxed_handlers=[""], updates_sandboxes=updates) as node:
        assert create(node, sandboxed("small", "", cpus=0.5)) == nri.LinuxCPU(cpus=expected)


def test_without_the_cri_a_spec_keeps_its_cpus_after_a_release(tmp_path):
    with gated(tmp_path, sandboxed_handlers=["kata*"], updates_sandboxes=False) as node:
        assert create(node, sandboxed("db")).cpus == update(node, sandboxed("db")).cpus == "1"
        node.daemon.call("release", {"apply": True})
        assert update(node, sandboxed("db")) == create(node, sandboxed("db")) == nri.LinuxCPU()


def test_virtual_machine_has_vcpus_and_host_cpus_for_every_request(tmp_path):
    """Kata's rule: the sum of the quotas, or the size of the cpusets if there is no quota."""
    with gated(tmp_path, **KATA) as node:
        for number, sizes in enumerate(itertools.product((0.5, 1, 2), repeat=2)):
            uid, limits = f"vm{number}", dict(zip(("app", "log"), sizes, strict=True))
            node.kubelet.pods = []
            node.list_pod(pod(uid, cpu=str(sizes[0]), log=str(sizes[1])))
            quotas, cpus = 0, CPUSet()
            for name, limit in limits.items():
                spec = create(node, sandboxed(uid, name=name, cpus=limit))
                quotas += max(spec.quota.value, 0) / 100_000 if spec.HasField("quota") else limit
                cpus |= CPUSet.parse(spec.cpus)
            assert (quotas or len(cpus)) == sum(sizes) <= len(cpus), sizes
            assert bool(quotas) == (0.5 in sizes)


def test_start_without_a_cgroup_counts_as_pinned_only_if_the_spec_has_the_cpus(tmp_path):
    with gated(tmp_path, **KATA) as node:
        node.create_cgroup("db", instance="5" * 64)
        node.runtime.call("StartContainer", sandboxed("db"))  # created before the plugin connected
        assert node.started() == {"failed": 1}
        create(node, sandboxed("db"))
        node.runtime.call("StartContainer", sandboxed("db"))
        assert node.started() == {"failed": 1, "pinned": 1}


# --- running containers ---


class KataNode(Node):
    """A node whose runtime confines each sandbox to the union of its containers' cpusets."""

    def __init__(self, folder, runtime):
        super().__init__(folder)
        self.runtime, self.sandboxes = runtime, {}
        runtime.on_update = self.confine

    def run_sandbox(self, name, handler="kata-qemu", *, outside=False, **cpus):
        """outside: take systemd's `slice:prefix:id` as a path, as Kata does with `sandbox_cgroup_only = false`."""
        parent = self.pod_cgroup(name)
        group = f"{parent.name}:cri-containerd:{'5' * 64}" if outside else parent / f"kata_{'5' * 64}"
        self.sandboxes[name] = self.cgroup(group, tasks=True)
        ids = self.list_pod(name, **cpus)
        self.runtime.add(name, handler, **dict(zip(cpus, ids, strict=True)))
        return ids

    def confine(self, uid):
        cpus = [self.runtime.spec(instance)[0] for instance, key in self.runtime.containers.items() if key[0] == uid]
        self.cgroup(self.sandboxes[uid], cpus=",".join(filter(None, cpus)))

    @contextmanager
    def updating(self):
        with ExitStack() as stack:
            updater = start_sandbox_updater(
                EnforcementSection(runtimeEndpoint=self.runtime.socket), lambda: None, stack
            )
            with self.agent(
                features=[updater] if updater else [], gates={"InPlacePodVerticalScalingExclusiveCPUs": True}
            ):
                yield

    def wait_for_spec(self, instance, cpus, quota):
        self.daemon.call("look", {})
        wait_until(lambda: self.runtime.spec(instance) == (cpus, quota), lambda: str(self.runtime.spec(instance)))


@pytest.fixture
def node(tmp_path):
    with sandbox_runtime(tmp_path / "cri.sock") as runtime:
        yield KataNode(tmp_path, runtime)


@pytest.mark.long(light=True)
def test_running_sandbox_follows_its_allocation_but_is_never_applied(node):
    (vm,) = node.run_sandbox("db", main="2")
    with node.updating():
        node.wait_for_spec(vm, "1-2", -1)
        wait_until(lambda: node.verdict()[1].endswith("on CPUs 1-2"))
        assert node.verdict()[0] == "unknown"
        assert node.runtime.calls == ["list", "update"]
        node.list_pod("db", main="3")
        node.wait_for_spec(vm, "1-3", -1)
        node.daemon.call("release", {"apply": True})
        node.wait_for_spec(vm, "0-7", 300_000)
        node.daemon.call("pause", {"on": False})
        node.wait_for_spec(vm, "1-3", -1)


def test_sandbox_outside_its_pods_cgroup_follows_its_allocation(node):
    (vm,) = node.run_sandbox("db", outside=True, main="2")
    with node.updating():
        node.wait_for_spec(vm, "1-2", -1)
        node.list_pod("db", main="4")
        node.wait_for_spec(vm, "1-4", -1)
        node.daemon.call("release", {"apply": True})
        node.wait_for_spec(vm, "0-7", 400_000)


def test_status_names_the_setting_that_puts_a_sandbox_outside_its_pods_cgroup(node):
    node.run_sandbox("db", outside=True, main="2")
    with node.updating():
        _, reason = node.verdict()
    assert "sandbox_cgroup_only" in reason
    assert "cgroupRoot" not in reason


def test_ordinary_container_without_tasks_is_looked_up_once_and_not_updated(node):
    node.run_sandbox("db", "runc", outside=True, main="2")
    with node.updating():
        wait_until(lambda: node.runtime.calls)
        for _ in range(3):
            node.status()
    assert node.runtime.calls == ["list"]


@pytest.mark.long(light=True)
def test_quota_that_the_kubelet_restores_without_nri_is_removed_again(node):
    main, proxy = node.run_sandbox("db", main="4", proxy="1")
    with node.updating():
        node.wait_for_spec(main, "1-4", -1)
        node.wait_for_spec(proxy, "5", -1)
        for _ in range(2):  # the kubelet's update can come long after the pod has changed
            node.status()
            node.runtime.specs[proxy].MergeFrom(cri.LinuxContainerResources(cpu_quota=100_000))
            node.wait_for_spec(proxy, "5", -1)
        node.status()
    assert node.runtime.calls.count("update") == 4


@pytest.mark.long(light=True)
def test_quota_of_a_resize_is_removed_only_after_the_status_has_shown_it(node):
    main, proxy = node.run_sandbox("db", main="2", proxy="1")
    old = node.pods["db"]["spec"]["containers"][0]["resources"]
    with node.updating():
        node.wait_for_spec(proxy, "3", -1)
        for instance, quota in ((main, 300_000), (proxy, 100_000)):  # before the agent sees the resize
            node.runtime.specs[instance].cpu_quota = quota
        node.wait_for_spec(proxy, "3", -1)
        assert node.runtime.spec(main) == ("1-2", 300_000)
        resized = deepcopy(node.pods["db"])
        new = {"cpu": "3", "memory": "64Mi"}
        resized["spec"]["containers"][0]["resources"] = {"requests": new, "limits": new}
        resized["status"]["containerStatuses"][0] |= {"allocatedResources": new, "resources": old}
        node.pods["db"] = resized
        node.wait_for_spec(proxy, "3", 100_000)  # or it would get no vCPU
        assert node.runtime.spec(main) == ("1-2,4", 300_000)
        node.list_pod("db", main="3", proxy="1")
        node.wait_for_spec(main, "1-2,4", -1)
        node.wait_for_spec(proxy, "3", -1)


def request_resize(node, cpu):
    """Change the first container's spec, and return its status, which still has the old size."""
    resized = deepcopy(node.pods["db"])
    container, status = resized["spec"]["containers"][0], resized["status"]["containerStatuses"][0]
    status |= {"allocatedResources": container["resources"]["requests"], "resources": container["resources"]}
    container["resources"] = {kind: {"cpu": cpu, "memory": "64Mi"} for kind in ("requests", "limits")}
    node.pods["db"] = resized
    return status


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("cpu", "quota"), [("3", 300_000), ("1", 100_000)])
def test_old_quota_that_has_overwritten_the_kubelets_is_replaced(node, cpu, quota):
    main, proxy = node.run_sandbox("db", main="2", proxy="1")
    with node.updating():
        node.wait_for_spec(main, "1-2", -1)
        status = request_resize(node, cpu)
        node.wait_for_spec(main, "1-2", 200_000)  # the kubelet's update came just before, and is not repeated
        node.wait_for_spec(proxy, "3", 100_000)
        status["allocatedResources"] = {"cpu": cpu, "memory": "64Mi"}
        node.daemon.call("look", {})
        wait_until(lambda: node.runtime.spec(main)[1] == quota, lambda: str(node.runtime.spec(main)))


@pytest.mark.parametrize(("cpu", "cpus", "quota"), [("3", "1-2,4", 300_000), ("1", "1", 100_000)])
@pytest.mark.long(light=True)
def test_old_quota_is_replaced_although_the_agent_restarts_while_the_resize_is_pending(node, cpu, cpus, quota):
    main, proxy = node.run_sandbox("db", main="2", proxy="1")
    with node.updating():
        node.wait_for_spec(main, "1-2", -1)
        status = request_resize(node, cpu)
        node.wait_for_spec(main, "1-2", 200_000)  # the kubelet's update came just before, and is not repeated
        node.wait_for_spec(proxy, "3", 100_000)
    status["allocatedResources"] = {"cpu": cpu, "memory": "64Mi"}
    with node.updating():
        node.wait_for_spec(main, cpus, quota)


@pytest.mark.long(light=True)
def test_old_quota_stays_while_the_kubelet_holds_back_a_decrease(node):
    main, _ = node.run_sandbox("db", main="3", log="0.5")
    with node.updating():
        node.wait_for_spec(main, "1-3", 300_000)
    request_resize(node, "2")["allocatedResources"] = {"cpu": "2", "memory": "64Mi"}
    blocked = {"type": "PodResizeInProgress", "status": "True", "reason": "Error", "message": "cannot decrease memory"}
    node.pods["db"]["status"]["conditions"] = [blocked]
    with node.updating():
        node.wait_for_spec(main, "1-2", 300_000)


@pytest.mark.long(light=True)
def test_only_container_gets_no_quota_that_could_overwrite_the_kubelets(node):
    (vm,) = node.run_sandbox("db", main="1")
    with node.updating():
        node.wait_for_spec(vm, "1", -1)
        quotas = []
        node.runtime.on_update = lambda uid: quotas.append(node.runtime.spec(vm)[1])
        status = request_resize(node, "1200m")
        node.daemon.call("look", {})
        wait_until(lambda: quotas)
        assert quotas == [-1]
        status["allocatedResources"] = {"cpu": "1200m", "memory": "64Mi"}
        node.wait_for_spec(vm, "0-7", 120_000)


def test_quota_that_stays_after_an_update_is_reported(node):
    (vm,) = node.run_sandbox("db", main="2")
    node.runtime.on_update = lambda uid: node.runtime.specs[vm].MergeFrom(
        cri.LinuxContainerResources(cpu_quota=200_000)
    )
    with node.updating():
        wait_until(lambda: "still has a CFS quota" in str(node.status()["problems"]))
        node.runtime.on_update = node.confine
        wait_until(lambda: not node.status()["problems"])
        assert node.runtime.spec(vm) == ("1-2", -1)


@pytest.mark.long(light=True)
def test_shared_container_of_a_sandbox_follows_the_shared_pool(node):
    main, log = node.run_sandbox("db", main="2", log="0.5")
    with node.updating():
        node.wait_for_spec(main, "1-2", 200_000)
        node.wait_for_spec(log, "0,3-7", 50_000)
        node.run_pod("other", main="1")
        node.wait_for_spec(log, "0,4-7", 50_000)
        wait_until(lambda: node.verdict()[0] == "not applied")


@pytest.mark.long(light=True)
def test_sandbox_on_the_exclusive_cpus_of_all_its_containers_is_unknown(node):
    node.run_sandbox("db", main="2", proxy="1")
    with node.updating():
        wait_until(lambda: node.verdict()[1].endswith("on CPUs 1-3"))
        assert node.verdict()[0] == node.verdict(index=1)[0] == "unknown"


@pytest.mark.long(light=True)
def test_failed_update_is_reported_and_retried_and_delays_no_other_sandbox(node):
    (first,), (second,) = node.run_sandbox("a", main="1"), node.run_sandbox("b", main="1")
    node.runtime.failing.add(first)
    with node.updating():
        node.wait_for_spec(second, "2", -1)
        wait_until(lambda: "failed to hot add vCPUs" in str(node.status()["problems"]))
        assert "container main of pod default/a" in str(node.status()["problems"])
        node.runtime.failing.clear()
        node.wait_for_spec(first, "1", -1)
        wait_until(lambda: not node.status()["problems"])


@pytest.mark.long(light=True)
def test_earlier_settings_are_sent_again_after_an_update_that_failed_halfway(node):
    def fail_after_the_spec_has_changed(uid):
        if node.runtime.spec(vm)[0] == "1-3":
            raise RuntimeError("failed to hot add vCPUs")

    (vm,) = node.run_sandbox("db", main="2")
    node.runtime.on_update = fail_after_the_spec_has_changed
    with node.updating():
        node.wait_for_spec(vm, "1-2", -1)
        node.list_pod("db", main="3")
        node.wait_for_spec(vm, "1-3", -1)
        node.list_pod("db", main="2")
        node.wait_for_spec(vm, "1-2", -1)


def test_containers_of_other_handlers_are_not_updated(node):
    node.run_pod("db", main="1")
    with node.updating():
        assert (node.verdict()[0], node.runtime.calls) == ("applied", [])
        (gvisor,), (vm,) = node.run_sandbox("a", "runsc", main="1"), node.run_sandbox("b", main="1")
        node.wait_for_spec(vm, "3", -1)
        assert node.runtime.spec(gvisor) == ("", 0)
