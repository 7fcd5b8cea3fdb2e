"""The steps of a node's history, and the rules that are checked in each. A test writes its steps, or draws them."""

import json
import time
from collections import Counter, defaultdict, deque
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace

import pytest

from pinfold.checkpoints.mode import Mode
from pinfold.config.resolve.kubelet.settings import discover_kubelet
from pinfold.config.schema import Config
from pinfold.daemon.enforce import passes
from pinfold.daemon.enforce.memory_reclaimer import WATCH_SECONDS
from pinfold.daemon.publish import events
from pinfold.daemon.publish.reporter import Reporter
from pinfold.daemon.release_cleanup import CgroupAccess, withdraw_pod_annotations
from pinfold.enforcement.rules.resize_writes import REPORT_SECONDS
from pinfold.enforcement.target import compute_cgroup_intents
from pinfold.model.cgroup_names import ContainerCgroup, Driver, PodCgroup
from pinfold.model.cgroup_settings import NO_LIMIT
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.pod import QOSClass
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from pinfold.tools.installation.unpin import unpin_cgroups
from pinfold.tools.kubectl.rules.pinned_size import find_obstacle
from pinfold.tools.migration.exporting import reset_cgroups_for_kubelet
from tests.daemon.enforce.remembering_node import (
    ALL_CPUS,
    ALL_NODES,
    BLOCKED,
    POD,
    DirectBus,
    KubeletPod,
    Size,
    remembering_node,
)
from tests.daemon.enforce.stepped_agent import SteppedAgent
from tests.daemon.simulation import Disk
from tests.daemon.systemd_node import KERNELS
from tests.harness.state_managers import stored
from tests.parts.scheduler.rules.recipe import is_pinned
from tests.support.kube.servers import served
from tests.topology.sysfs.sysfs_tree import regular, write_tree

GUARANTEED = QOSClass.GUARANTEED
NODE_MIB = 2048  # the memory of each NUMA node
STATIC_MEMORY = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    tree = regular(nodes=2, cores=8, memory_kib=NODE_MIB << 10)
    return write_tree(tmp_path_factory.mktemp("machine"), tree)


@pytest.fixture
def start_node(tmp_path, machine, caplog):
    with ExitStack() as stack:

        def start(*, is_v1=False, linux=KERNELS[-1], runtime="containerd", **settings):
            node = stack.enter_context(remembering_node(tmp_path, Driver.CGROUPFS if is_v1 else Driver.SYSTEMD, linux))
            node.kernel.has_v1_quota_rule = is_v1
            judged = JudgedNode(node, configure(tmp_path, machine, **settings), runtime)
            return stack.enter_context(judged.judging(caplog))

        yield start


def configure(folder, machine, unplaced="share", **settings):
    enforcement = {
        "cgroupRoot": str(folder / "cgroup"),
        "runtimeEndpoint": str(folder / "cri.sock"),
        "nri": {"socket": str(folder / "nri.sock")},
        "periodSeconds": 3600,
        **({"unplaced": unplaced} if unplaced else {}),
    }
    return Config.model_validate(
        {
            "cpuManagerPolicy": "static",
            "reservedSystemCPUs": "0",
            "topologyManagerPolicy": "best-effort",
            "node": {"root": str(machine), "kubeletRoot": str(folder / "kubelet")},
            "sources": {"manifests": None, "pods": {}},
            "state": {"directory": str(folder / "state")},
            "enforcement": enforcement,
            **settings,
        }
    )


def decode_sizes(pod):
    resources = {each.name: each.resources for each in pod.containers} | ({POD: pod.resources} if pod.resources else {})
    sizes = dict.fromkeys(resources, Size(0))
    for name, each in resources.items():
        if each.requests:
            sizes[name] = Size(each.requests["cpu"].milli_value(), each.requests["memory"].value() >> 20)
    return sizes


class JudgedNode:
    """A broken rule goes to `faults`, because the agent would catch an exception.

    No step lets the loop run or delivers a status, unless it says so.

    runtime_name: CRI-O gets cpusets in the specs.
    """

    def __init__(self, node, config, runtime_name="containerd"):
        self.node = node
        self.config = config
        self.runtime_name = runtime_name
        self.disk = Disk()
        self.agent = None
        self.faults = []
        self.pinned = {}  # the CPUs of the exclusive containers that must not move, by pod and name
        self.in_transit = defaultdict(deque)  # by pod: the versions that the source has yet to deliver
        self.delivered = {}  # by pod: the last version
        self.drift = Counter()
        self._writes_seen = 0
        self.seconds = 0.0  # the clock by which the agent judges drift

    @contextmanager
    def judging(self, caplog):
        """Start the agent. At the end, fail if a rule was broken, or the agent has logged an exception."""
        with pytest.MonkeyPatch.context() as patch:
            clock = SimpleNamespace(monotonic=lambda: self.seconds, time=time.time, perf_counter=time.perf_counter)
            for module in (events, passes):
                patch.setattr(module, "time", clock)
            try:
                self.start_agent()
                yield self
            finally:
                if self.agent is not None:
                    self.agent.close()
        assert self.faults[:1] == []
        assert [record.getMessage() for record in caplog.get_records("call") if record.exc_info] == []

    def tell(self, *words):
        print(*words)

    def expect(self, holds, rule, *facts):
        if not holds:
            self.tell("FAULT:", rule, *facts)
            self.faults.append((rule, *map(str, facts)))

    # --- the agent ---

    def start_agent(self):
        self.tell("the agent starts")
        sink = SimpleNamespace(name="kubernetes", deliver=self.annotate_pods)
        reporter = Reporter(NodeIdentity("n1"), (sink,), Counters(), status_builder=StatusBuilder(in_pod=False))
        self.agent = SteppedAgent(self.node, self.config, self.disk, self.runtime_name, reporter=reporter)
        self.agent.after_write = self.check_pinned
        self.agent.start()

    def annotate_pods(self, report, observed_at):
        for uid in report.pods.keys() & self.node.pods.keys():
            self.node.pods[uid].annotation = report.status.pods.get(uid) or ""
        return True

    # --- the pod source ---

    def send_status(self, pod):
        if not pod.is_deleted:
            self.in_transit[pod].append(pod.encode())

    def deliver(self, pod):
        """Deliver the oldest version that is in transit."""
        self.delivered[pod] = self.in_transit[pod].popleft()
        self.node.deliver(self.delivered[pod])

    def deliver_all(self, pod):
        while self.in_transit[pod]:
            self.deliver(pod)

    def deliver_spec(self, pod):
        """Show the new spec at once, as the API server does however late the kubelet's statuses are."""
        newest = pod.encode()
        self.in_transit[pod] = deque(
            {**newest, "status": each["status"]} for each in (self.delivered[pod], *self.in_transit[pod])
        )
        self.deliver(pod)

    # --- the kubelet ---

    def bind_pod(self, uid, millis, qos=GUARANTEED, pod_millis=0, name=""):
        self.tell("bind", uid, qos.value, millis, pod_millis, name)
        pod = KubeletPod(uid, qos, {container: Size(each) for container, each in millis.items()}, pod_millis, name)
        self.node.pods[uid] = pod
        self.send_status(pod)
        return pod

    def advance_pod(self, pod):
        """Take the next step in the start of a pod."""
        if "init" in pod.running:
            self.tell("the init container ends:", pod.uid)
            pod.finished["init"] = pod.ids["init"]
            self.stop(pod, "init")
        elif pod.next_container in pod.ids:
            self.start(pod, pod.next_container)
        else:
            if not pod.has_sandbox:
                self.node.run_sandbox(pod)
            self.tell("create", pod.uid, pod.next_container)
            self.node.create(pod, pod.next_container)

    def run_pod(self, uid, pod_millis=0, **millis):
        """Start a pod without any delay, and let the loop come to rest."""
        pod = self.bind_pod(uid, millis, pod_millis=pod_millis)
        while pod.next_container:
            self.catch_up()
            self.advance_pod(pod)
        self.catch_up()
        return pod

    def start(self, pod, name):
        self.node.start(pod, name)
        self.tell("start", pod.uid, name, "on", self.node.read_effective(pod, name))
        if self.node.gate is not None:
            self.check_start(pod, name)
        self.send_status(pod)

    def stop(self, pod, name):
        self.pinned.pop((pod, name), None)
        self.node.stop(pod, name)

    def create_and_start(self, pod, name):
        self.node.create(pod, name)
        if name in pod.ids:
            self.start(pod, name)

    def delete_pod(self, pod, *, by_force=False):
        self.tell("delete", pod.uid, "by force" * by_force)
        self.let_move(pod)
        self.in_transit.pop(pod, None)
        (self.node.delete_by_force if by_force else self.node.delete)(pod)

    def request_resize(self, pod, **sizes):
        """Change the spec. A size is a `Size` or millicores, and `pod_level` names the pod's own."""
        sizes = {POD if name == "pod_level" else name: size for name, size in sizes.items()}
        for name, size in sizes.items():
            pod.requested[name] = size if isinstance(size, Size) else Size(size, pod.allocated[name].mib)
        pod.requested = {name: size for name, size in pod.requested.items() if size != pod.allocated[name]}
        pod.verdict = ""
        pod.generation += 1
        self.tell("request for", pod.uid, pod.requested)
        self.send_status(pod)

    def decide_resize(self, pod, verdict="", *, is_blocked=False):
        """Admit the requested sizes, unless there is a verdict."""
        self.tell(verdict or "admit", "the resize of", pod.uid, "(blocked)" * is_blocked)
        pod.verdict = verdict
        if not verdict:
            self.let_move(pod)
            pod.allocated, pod.requested = pod.allocated | pod.requested, {}
            pod.is_blocked, pod.error = is_blocked and pod.allocated != pod.actual, ""
        self.send_status(pod)

    def apply_resize(self, pod, pause=lambda: None):
        self.tell("apply the resize of", pod.uid)
        self.node.actuate_resize(pod, pause)
        if pod.error:
            self.tell("the resize fails:", pod.error)
        self.send_status(pod)

    def resize_pod(self, pod, *, is_blocked=False, **sizes):
        """Resize a pod while the agent sees each step at once, and follows each write."""
        self.request_resize(pod, **sizes)
        self.catch_up()
        self.decide_resize(pod, is_blocked=is_blocked)
        self.apply_resize(pod, self.agent.drain)
        self.catch_up()

    def use_memory(self, pod, name, needed_mib):
        """Let a container need this much memory, and fill the rest of its limit with page cache."""
        self.tell(pod.uid, name, "reads files, and needs", needed_mib, "MiB")
        self.node.kernel.needed[self.node.directory(pod, name)] = needed_mib << 20
        self.node.kernel.readers.add(self.node.directory(pod, name))
        self.node.kernel.refill(1 << 30)

    def daemon_reload(self):
        self.tell("daemon-reload")
        self.node.manager.daemon_reload()
        self.check_pinned()

    def catch_up(self):
        """Deliver every status, and let the loop come to rest."""
        for pod in list(self.in_transit):
            self.deliver_all(pod)
        self.agent.drain()
        self.node.manager.let_time_pass()

    # --- the rules while the agent runs ---

    def let_move(self, pod):
        self.pinned = {key: cpus for key, cpus in self.pinned.items() if key[0] is not pod}

    def find_intent(self, pod, name):
        key = PodCgroup(pod.uid) if name is None else ContainerCgroup(pod.uid, name, pod.ids[name])
        return compute_cgroup_intents(self.agent.manager.snapshot.enforcement_target).of(key)

    def check_start(self, pod, name):
        """A container starts on the CPUs that the saved state gives it, which are the shared pool if that lacks the pod."""
        wanted, cpus = self.find_intent(pod, name), self.node.read_effective(pod, name)
        outcome = self.agent.gate.reported.outcomes[pod.ids[name]]
        if self.agent.manager.mode is Mode.RELEASED or wanted.settings.cpus is None:
            return
        is_right = wanted.own <= cpus <= wanted.settings.cpus
        self.expect(is_right, "a container starts on wrong CPUs", pod.uid, name, outcome, cpus, wanted.settings.cpus)
        self.expect(outcome != "failed", "a start fails", pod.uid, name)
        is_saved = self.read_saved_sizes(pod) == pod.allocated == pod.actual and not self.in_transit[pod]
        if outcome == "pinned" and is_saved:
            self.watch(pod, name)

    def watch(self, pod, name):
        """Expect a container to stay on its CPUs until its pod's next resize, if it has all that it is owed."""
        record, wanted = self.agent.manager.state.pods.get(pod.uid), self.find_intent(pod, name)
        is_complete = record is not None and not (record.degraded or pod.is_deleted or pod.actual != pod.allocated)
        if is_complete and wanted.own == wanted.settings.cpus == self.node.read_effective(pod, name):
            self.pinned[pod, name] = wanted.own

    def read_saved_sizes(self, pod):
        record = self.agent.manager.state.pods.get(pod.uid)
        return {} if record is None else decode_sizes(record.pod)

    def find_saved_limit(self, pod, name, state):
        """Return the higher of the allocated and actual CPU limits in this state; 0 if it lacks the pod."""
        record = state.pods.get(pod.uid)
        known = (record.pod, record.resize.actual or record.pod) if record else ()
        return max((pod.limit_millis(name, decode_sizes(each)) for each in known), default=0)

    def check_pinned(self):
        for (pod, name), cpus in list(self.pinned.items()):
            if (found := self.node.read_effective(pod, name)) != cpus:
                self.expect(False, "a container leaves its exclusive CPUs", pod.uid, name, found, cpus)
                del self.pinned[pod, name]

    def check_all(self, when="at rest"):
        for pod, name in self.node.list_running():
            wanted = self.find_intent(pod, name).settings
            for kind, ids in (("cpus", wanted.cpus), ("mems", CPUSet(wanted.mems or 0) or ALL_NODES)):
                found = self.node.read_effective(pod, name, kind)
                self.expect(found == ids, f"a container has wrong {kind} {when}", pod.uid, name, found, ids)
            for subject in (name, None):
                wanted_us = self.find_intent(pod, subject).settings.quota_us
                found_us = self.node.read_quota_us(pod, subject)
                self.expect(
                    wanted_us in (None, found_us), f"a wrong quota {when}", pod.uid, subject, found_us, wanted_us
                )
            if name in pod.allocated:
                self.check_cpu_time(pod, name, when)
            self.watch(pod, name)

    def is_accepted(self, pod, *, needs_cpus=True):
        """Return whether `kubectl pinfold wait` succeeds. It gets no `observedGeneration`, as on Kubernetes 1.33."""
        document = pod.encode()
        del document["status"]["observedGeneration"]
        is_accepted = find_obstacle(decode_pod(document), needs_cpus=needs_cpus) is None
        if needs_cpus:
            self.expect(is_pinned(document) == is_accepted, "the manual's function disagrees with wait", pod.uid)
        return is_accepted

    def check_wait(self):
        """Whatever `kubectl pinfold wait` accepts is true in the kernel, at the sizes in the pod's spec."""
        for pod in self.node.pods.values():
            if pod.is_deleted or not pod.annotation:
                continue
            if not self.is_accepted(pod) and not self.is_accepted(pod, needs_cpus=False):
                continue
            for shown in json.loads(pod.annotation)["containers"]:
                if shown["name"] != "init" and (shown["cpus"] or shown["memoryNodes"]):
                    self.check_shown(pod, shown["name"], shown)

    def check_shown(self, pod, name, shown):
        self.expect(name in pod.running, "wait accepts a container that does not run", pod.uid, name)
        for kind, key in (("cpus", "cpus"), ("mems", "memoryNodes")):
            if name in pod.running and shown[key] and not (kind == "mems" and self.is_being_widened(pod)):
                found = self.node.read_effective(pod, name, kind)
                self.expect(str(found) == shown[key], f"wait accepts wrong {kind}", pod.uid, name, found, shown[key])
        millis = (pod.allocated | pod.requested)[name].millis
        if name in pod.running and shown["cpus"] and millis and not millis % 1000:
            found = 1000 * len(self.node.read_effective(pod, name)), self.node.read_quota_us(pod, name)
            self.expect(found == (millis, NO_LIMIT), "wait accepts a wrong size or a quota", pod.uid, name, *found)

    def is_being_widened(self, pod):
        """A neighbor's overflow unconfines a pod's memory at once. The annotation follows when that pass has ended."""
        overflows = self.agent.manager.snapshot.enforcement_target.overflows
        return (self.agent.is_busy or self.agent.is_killed) and any(uid == pod.uid for uid, _ in overflows)

    def check_wait_succeeds(self):
        """At rest, `kubectl pinfold wait` accepts each started pod that is pinned as it has requested."""
        for pod in self.node.pods.values():
            is_steady = not (pod.is_deleted or pod.next_container or pod.requested) and pod.actual == pod.allocated
            if is_steady and (pod, "app") in self.pinned and json.loads(pod.annotation)["state"] != "Degraded":
                self.expect(self.is_accepted(pod), "wait does not accept a pinned pod", pod.uid, pod.annotation)

    def read_usable_millis(self, pod, name):
        quotas_us = [self.node.read_quota_us(pod, subject) for subject in (name, None)]
        limits = [quota_us // 100 for quota_us in quotas_us if quota_us != NO_LIMIT]
        return min(1000 * len(self.node.read_effective(pod, name)), *limits, 1 << 60)

    def check_cpu_time(self, pod, name, when):
        """A container can use the CPUs that it was granted, and no more than its limit. This reads only the kernel.

        The kubelet of these histories overcommits the node, so a container is owed at most what the other requests leave.
        """
        usable = self.read_usable_millis(pod, name)
        limit = max(pod.limit_millis(name), pod.limit_millis(name, pod.allocated))
        if pod.is_deleted:  # no status follows, so the agent keeps the sizes that it had saved
            limit = max(limit, self.find_saved_limit(pod, name, self.agent.manager.state))
        self.expect(not limit or usable <= limit, f"a container exceeds its limit {when}", pod.uid, name, usable, limit)
        if name == "init" or pod.is_deleted:
            return
        taken = sum(size.millis for other, size in pod.allocated.items() if other not in (name, "init", POD))
        for other in self.node.pods.values():
            if other is not pod:
                init = other.allocated["init"].millis if "init" in other.allocated and other.next_container else 0
                taken += other.request_millis(other.allocated) + init  # until it has ended, it may be elsewhere
        granted = min(pod.allocated[name].millis, pod.actual[name].millis)  # they differ in a blocked resize
        if POD in pod.allocated and not granted:  # see `pod-level-by-default` in differences.md
            granted = 1000
        owed = min(granted, 1000 * len(ALL_CPUS) - taken)
        self.expect(usable >= owed, f"a container lacks CPU time {when}", pod.uid, name, usable, owed)

    def list_reclaimed(self):
        """Return the bytes that the agent has asked the kernel to reclaim since the last call, by directory."""
        reclaimed = Counter()
        for path, value in self.node.kernel.writes[self._writes_seen :]:
            if path.endswith("/memory.reclaim"):
                reclaimed[(self.node.kernel.root / path).parent] += int(value)
        self._writes_seen = len(self.node.kernel.writes)
        return reclaimed

    def check_memory(self):
        """No memory setting differs from the kubelet's. Once the agent has looked, it reclaims only for a decrease."""
        self.list_reclaimed()
        self.node.kernel.refill(8 << 20)
        self.agent.follow_memory()
        reclaimed = self.list_reclaimed()
        for pod, container in self.node.list_running():
            for name in (container, None):
                directory = self.node.directory(pod, name)
                self.expect(self.node.kernel.read(directory / "memory.high") == "max", "memory is held", pod.uid, name)
                is_decrease = pod.limit_bytes(name, pod.allocated) < self.node.kernel.read_bytes(
                    directory / "memory.max"
                )
                self.expect(is_decrease or not reclaimed[directory], "cache is dropped in vain", pod.uid, name)

    def check_decrease(self, pod):
        """The kubelet's next attempt passes if each container fits well, unless an Event says that the agent has given up."""
        self.catch_up()
        self.agent.follow_memory(WATCH_SECONDS)
        needed = {name: self.node.kernel.measure(self.node.directory(pod, name))[0] for name in (*pod.running, None)}
        fits = all(size <= pod.limit_bytes(name, pod.allocated) // 2 for name, size in needed.items())
        reasons = [event.reason for event in self.agent.events if event.pod.uid == pod.uid]
        self.apply_resize(pod)
        is_explained = not fits or reasons[-1:] == ["CacheNotReclaimed"]
        self.expect(pod.error != BLOCKED or is_explained, "page cache blocks a decrease", pod.uid)

    def check_resync(self):
        """A pass that reads every cgroup finds nothing that the shortcuts have missed."""

        def read_pods():
            return {pod.uid: self.node.read_effective(pod, None) for pod, _ in self.node.list_running()}

        before = read_pods()
        self.agent.call("look")
        self.expect(read_pods() == before, "a resync changes the CPUs of a pod", before, read_pods())
        self.check_all("after a resync")

    def count_new_drift(self):
        """Return the drift that the agent has counted since the last call, by writer."""
        self.seconds += REPORT_SECONDS + 1
        self.agent.call("look")
        totals = {series.name: values for series, values in self.agent.counters.totals()}
        before = self.drift
        self.drift = Counter({labels[0]: count for labels, count in totals["pinfold_drift_repairs_total"].items()})
        return self.drift - before

    def check_drift(self):
        """Only the kubelet and the runtime have written the cgroups, so the agent must not count any drift."""
        drift = self.count_new_drift()
        self.expect(not drift, "a healthy node counts drift", drift)

    # --- the ways out ---

    def release_through_agent(self):
        self.tell("release")
        self.pinned.clear()
        warnings = self.agent.release()
        self.agent.drain()
        return warnings

    def release_directly(self):
        """`uninstall` and `cleanup node` call the same function."""
        self.tell("release without an agent")
        self.pinned.clear()
        result = unpin_cgroups(self.config, self.load_state(), apply=True, access=self.access())
        self.expect(not result["failed"], "a release fails", result["failed"])
        with served(self.answer_as_api_server) as server:
            cluster = {"sources": {"apiserver": {"url": server.url}}, "reports": {"kubernetes": {}}}
            self.expect(not withdraw_pod_annotations(Config.model_validate(cluster)), "pods keep their annotations")
        return result.get("warnings", ())

    def answer_as_api_server(self, asked, to):
        pods = {pod.name or pod.uid: pod for pod in self.node.pods.values() if not pod.is_deleted}
        if asked.method == "PATCH":
            pods[asked.path.rpartition("/")[2]].annotation = asked.body["metadata"]["annotations"][STATUS_ANNOTATION]
        to.json({"items": [pod.encode() for pod in pods.values()]})

    def check_rollback(self):
        """The containers keep their cpusets through the command, and through the kubelet's first update."""
        self.tell("roll back")
        before = self.read_cpusets()
        kubelet = discover_kubelet(self.config)
        reset_cgroups_for_kubelet(self.config, self.load_state(), kubelet, self.tell, apply_=True, access=self.access())
        self.expect_cpusets(before, "a rollback changes a cpuset")
        for pod, name in self.node.list_running():
            self.node.update(pod, name, cpuset_cpus=str(before[pod.uid, name][0]))
        self.expect_cpusets(before, "the kubelet's first update changes a cpuset")

    def check_released(self, warnings):
        """Nothing confines or throttles a container, whatever follows. A warning may name a pod instead."""
        self.tell("warnings:", warnings)
        self.check_wait()
        self.expect(self.runtime_name == "cri-o" or not warnings, "a release leaves pods behind", warnings)
        for pod in list(self.node.pods.values()):
            if warnings and (pod.name or pod.uid) in str(warnings):
                self.node.delete(pod)
        self.check_unconfined("after a release")
        for pod, name in self.node.list_running():
            self.node.manager.update(self.node.cgroup(pod), {})
            self.node.update(pod, name)
        self.check_unconfined("after a release and an update")
        self.daemon_reload()
        self.check_unconfined("after a release and a daemon-reload")

    def check_unconfined(self, when):
        everything = dict.fromkeys(self.read_cpusets(), (ALL_CPUS, ALL_NODES))
        self.expect_cpusets(everything, f"a container is confined {when}")
        for pod, name in self.node.list_running():
            for subject in (name, None):
                limit_us, found_us = 100 * pod.limit_millis(subject) or NO_LIMIT, self.node.read_quota_us(pod, subject)
                is_right = found_us == limit_us or self.is_other_size(pod, subject, found_us)
                self.expect(is_right, f"a wrong quota {when}", pod.uid, subject, found_us, limit_us)

    def is_other_size(self, pod, name, quota_us):
        """A release may leave the quota of an admitted increase, or the saved one if the agent has missed a decrease."""
        highest = max(pod.limit_millis(name, pod.allocated), self.find_saved_limit(pod, name, self.load_state()))
        return 100 * pod.limit_millis(name) < quota_us <= 100 * highest

    def read_cpusets(self):
        read = self.node.read_effective
        return {(pod.uid, name): (read(pod, name), read(pod, name, "mems")) for pod, name in self.node.list_running()}

    def expect_cpusets(self, expected, rule):
        for key, found in self.read_cpusets().items():
            self.expect(found == expected[key], rule, *key, *found, *expected[key])

    def load_state(self):
        return stored(self.node.kernel.root.parent / "state")

    def access(self):
        return CgroupAccess(self.node.kernel, DirectBus(self.node.kernel.root.parent, self.node.manager, nullcontext))
