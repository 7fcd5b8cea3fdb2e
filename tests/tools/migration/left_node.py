"""A node that pinfold leaves: a simulated kernel, and a systemd and a runtime that apply what they have stored in each update."""

import json
import os
import re
import threading
from contextlib import ExitStack, contextmanager
from hashlib import sha256

import grpc

from pinfold.config.resolve.kubelet.settings import discover_kubelet
from pinfold.config.schema import Config
from pinfold.daemon.release_cleanup import CgroupAccess
from pinfold.enforcement.rules.systemd_units import id_bytes, properties_of
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.model.state import EMPTY_STATE, CPUState, Grants, PodRecord, State
from pinfold.policies.pods.cpu_limits import kubelet_limit_millis, pod_limit_millis
from pinfold.proto import cri_runtime_v1_pb2 as cri
from pinfold.tools.installation.unpin import unpin_cgroups
from pinfold.tools.migration.exporting import reset_cgroups_for_kubelet
from tests.enforcement.cgroups.scripted_manager import nothing
from tests.enforcement.cgroups.scripted_units import Subtree
from tests.enforcement.runtime.sandbox_runtime import SandboxRuntime, sandbox_runtime
from tests.harness.agents import TWO_SOCKETS
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.runtime_names import Runtime, container_leaf

EVERYTHING = ("0-31", "0-1")  # the CPUs and NUMA nodes of TWO_SOCKETS
STARTED = 1000  # when each container started, in seconds since the epoch
SETS = {"AllowedCPUs": "cpuset_cpus", "AllowedMemoryNodes": "cpuset_mems"}


class Containerd(SandboxRuntime):
    """A runtime whose status has the start time and the pod's name.

    hanging: the names of the calls that never return.
    hides_adjustments: only the verbose status has the cpusets, as if NRI had set them at the containers' creation.
    """

    hides_adjustments = False

    def __init__(self, socket):
        super().__init__(socket)
        self.hanging, self.apply = set(), lambda instance: None

    def _answer(self, name, context):
        if name in self.hanging:
            self.calls.append("hang")
            context.add_callback((cancelled := threading.Event()).set)
            cancelled.wait(60)
            context.abort(grpc.StatusCode.DEADLINE_EXCEEDED, "context deadline exceeded")

    def ListContainers(self, request, context):  # noqa: N802
        self._answer("list", context)
        return super().ListContainers(request, context)

    def ContainerStatus(self, request, context):  # noqa: N802
        self._answer("status", context)
        if request.container_id not in self.specs:
            context.abort(grpc.StatusCode.NOT_FOUND, "not found")
        response = super().ContainerStatus(request, context)
        if self.hides_adjustments:
            shown = response.status.resources.linux
            cpu = {"cpus": shown.cpuset_cpus, "mems": shown.cpuset_mems, "quota": shown.cpu_quota}
            shown.cpuset_cpus = shown.cpuset_mems = ""
            if request.verbose:
                response.info["info"] = json.dumps({"runtimeSpec": {"linux": {"resources": {"cpu": cpu}}}})
        response.status.started_at = STARTED * 10**9
        uid, _ = self.containers[request.container_id]
        response.status.labels.update({"io.kubernetes.pod.namespace": "test", "io.kubernetes.pod.name": f"pod-{uid}"})
        return response

    def UpdateContainerResources(self, request, context):  # noqa: N802
        self._answer("update", context)
        response = super().UpdateContainerResources(request, context)
        self.apply(request.container_id)
        return response


class LeftNode(Subtree):
    """Containers are named "POD/CONTAINER". `revoked` has those whose cgroup systemd has rewritten."""

    runtime: Containerd

    def __init__(self, root, driver):
        super().__init__(root, online=EVERYTHING[0])
        self.kernel.linux = (7, 0)  # systemd can clear a cpuset
        self.root, self.driver = root, driver
        self.transient.mkdir(parents=True)
        self.state: State = EMPTY_STATE
        self.groups, self.revoked, self.reloaded_seconds = {}, set(), 0
        self.section = {"cgroupRoot": str(self.kernel.root), "runtimeEndpoint": str(root / "cri.sock")}

    # --- before pinfold leaves ---

    def add(self, pod, *, in_spec=False, **pinned):
        """Start a pod, and pin its containers, given as name=(CPUs, NUMA nodes). in_spec: as a static kubelet would."""
        parent = pod_cgroup(self.driver, QOSClass.GUARANTEED, pod.uid)
        limits = {each.name: kubelet_limit_millis(pod, each) for each in pod.containers}
        self._create(pod.uid, parent, pod_limit_millis(pod) or sum(limits.values()))
        for name, millis in limits.items():
            subject, instance = f"{pod.uid}/{name}", self._id(f"{pod.uid}/{name}")
            self._create(subject, parent / container_leaf(self.driver, Runtime.CONTAINERD, instance), millis)
            self.kernel.run(self.groups[subject], len(self.groups))
            self.runtime.add(pod.uid, "", **{name: instance})
            self.runtime.specs[instance].cpu_quota = millis * 100
            if name in pinned:
                cpus, mems = pinned[name]
                if in_spec:
                    self.runtime.specs[instance].MergeFrom(
                        cri.LinuxContainerResources(cpuset_cpus=cpus, cpuset_mems=mems, cpu_quota=-1)
                    )
                    self._apply_spec(instance, STARTED - 1)
                self.pin(subject, cpus, mems, NO_LIMIT)
        entries = {name: CPUSet.parse(cpus) for name, (cpus, _) in pinned.items()}
        if entries:
            self.writer.write(parent, Settings(quota_us=NO_LIMIT))
        cpu = self.state.grants.cpu
        grants = Grants(CPUState(CPUSet.parse("0"), {**cpu.entries, pod.uid: entries} if entries else cpu.entries))
        pods = {**self.state.pods, pod.uid: PodRecord(pod, source="apiserver")}
        self.state = State(self.state.epoch, pods=pods, grants=grants)
        self.revoked -= {f"{pod.uid}/{name}" for name in limits}

    def pin(self, subject, cpus="", mems="", quota_us=None):
        """Write a container as the agent does."""
        self.writer.write(
            self.groups[subject], Settings(CPUSet.parse(cpus) or None, CPUSet.parse(mems).mask or None, quota_us)
        )

    def daemon_reload(self):
        self.reloaded_seconds = STARTED + 1
        for subject, group in self.groups.items():
            said = {}
            for path in self.transient.glob(f"{group.name}.d/50-Allowed*.conf"):
                ((name, text),) = re.findall(r"(\w+)=(.*)\n$", path.read_text())
                said[name] = ("ay", id_bytes(CPUSet.parse(text)) if text else b"")
            quota = self.says(group, "cpu.max")
            self.tell(group, said)
            self.kernel.write(self.kernel.root / group / "cpu.max", quota)
            self.revoked.add(subject)

    def resize(self, subject, millis=None, pod_millis=None, **from_agent):
        """Update a container as the kubelet does. from_agent: what the start gate adds to the update."""
        if pod_millis:
            self._set_quota(self.groups[subject.partition("/")[0]], pod_millis)
        quota = {"cpu_quota": millis * 100} if millis else {}
        self.runtime.specs[self._id(subject)].MergeFrom(cri.LinuxContainerResources(**quota, **from_agent))
        self._apply_spec(self._id(subject))

    # --- the ways out ---

    def release(self, state=None, **section):
        return unpin_cgroups(self.config(**section), state or self.state, apply=True, access=self._access())

    def roll_back(self, cpu_policy="static"):
        config, lines = self.config().model_copy(update={"cpuManagerPolicy": cpu_policy}), []
        reset_cgroups_for_kubelet(
            config, self.state, discover_kubelet(config), lines.append, apply_=True, access=self._access()
        )
        return [line for line in lines if line.startswith("warning")]

    def config(self, **section):
        node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(self.root / "kubelet")}
        others = {
            "sources": {"manifests": None, "pods": {}},
            "state": {"directory": str(self.root)},
        }
        return Config.model_validate({"node": node, "enforcement": self.section | section, **others})

    # --- what the kernel says ---

    def cpuset(self, subject):
        return tuple(self.says(self.groups[subject], f"cpuset.{name}.effective") for name in ("cpus", "mems"))

    def quota(self, subject):
        return self.says(self.groups[subject], "cpu.max").split()[0]

    def spec(self, subject):
        return self.runtime.specs[self._id(subject)]

    # --- systemd and the runtime ---

    def act(self, member, body):
        if member != "Get":
            return super().act(member, body)
        if body[1] == "UnitsLoadTimestamp":
            return "v", (("t", self.reloaded_seconds * 10**6),)
        if body[1] not in SETS:
            return nothing(member, body)
        unit = re.sub(r"_(..)", lambda code: chr(int(code[1], 16)), self.manager.path.rpartition("/")[2])
        return "v", (("ay", self.properties.get(self.group(unit), {}).get(body[1], b"")),)

    def _apply_spec(self, instance, now_seconds=STARTED + 2):
        spec, subject = self.runtime.specs[instance], "/".join(self.runtime.containers[instance])
        group, quota_us = self.groups[subject], spec.cpu_quota if spec.cpu_quota > 0 else NO_LIMIT
        settings = Settings(
            CPUSet.parse(spec.cpuset_cpus) or None, CPUSet.parse(spec.cpuset_mems).mask or None, quota_us
        )
        if self.driver is Driver.CGROUPFS:
            self.hierarchy.write(group, settings)
            return
        self.tell(
            group,
            dict.fromkeys(SETS.keys() - self.properties.get(group, {}).keys(), ("ay", b""))
            | dict(properties_of(settings)),
        )
        self.revoked.add(subject)
        (drop_ins := self.transient / f"{group.name}.d").mkdir(exist_ok=True)
        (drop_ins / "50-CPUWeight.conf").touch()
        os.utime(drop_ins / "50-CPUWeight.conf", (now_seconds, now_seconds))

    def _create(self, subject, group, millis):
        self.groups[subject] = group
        self.hierarchy.create(group)
        if self.driver is Driver.SYSTEMD:
            (self.transient / group.name).touch()
        self._set_quota(group, millis)

    def _set_quota(self, group, millis):
        self.tell(group, dict(properties_of(Settings(quota_us=millis * 100))))

    def _access(self):
        return CgroupAccess(self.kernel, self.bus)

    def _id(self, subject):
        return sha256(subject.encode()).hexdigest()


@contextmanager
def left_node(root, driver=Driver.SYSTEMD):
    node = LeftNode(root, driver)
    with ExitStack() as stack:
        stack.enter_context(node.manager.listening())
        node.runtime = stack.enter_context(sandbox_runtime(root / "cri.sock", Containerd))
        node.runtime.apply = node._apply_spec
        yield node
