"""Generated histories of a node, from its first pod until pinfold has left. Events happen between any two writes of the loop.

To see the events of a history, run its test with `-s`. `PINFOLD_HISTORY_SEEDS=100-400` selects other seeds. A seed changes its
meaning with every new event, so a history that has failed belongs in `test_written_histories.py`.
"""

import os
import random
from contextlib import contextmanager, suppress

import pytest

from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import NO_LIMIT
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from tests.daemon.enforce.judged_node import GUARANTEED, NODE_MIB, STATIC_MEMORY, JudgedNode, configure, machine  # noqa: F401
from tests.daemon.enforce.remembering_node import BLOCKED, POD, REJECTED, Size, remembering_node
from tests.daemon.enforce.stepped_agent import Killed
from tests.daemon.systemd_node import KERNELS

SHAPES = [  # the QoS class, the millicores of each container, and those of the pod
    (GUARANTEED, {"app": 1000}, 0),
    (GUARANTEED, {"app": 2000}, 0),
    (GUARANTEED, {"app": 2000, "side": 100}, 0),
    (GUARANTEED, {"init": 2000, "app": 1000}, 0),
    (GUARANTEED, {"init": 7000, "app": 7000}, 0),
    (GUARANTEED, {"init": 6000, "app": 6500, "side": 100}, 0),
    (GUARANTEED, {"app": 1000, "side": 0}, 3000),
    (GUARANTEED, {"app": 500}, 0),
    (QOSClass.BURSTABLE, {"app": 100}, 0),
]
MILLIS = (500, 1000, 1500, 2000, 3000, 7500, 9000)
MIB = (64, 64, 128, NODE_MIB + 64)
MAX_PODS = 5
STEPS = 60


def build_config(folder, machine, draw, policy="best-effort"):  # noqa: F811
    unplaced, scope = draw.choice(["share", "wait"]), draw.choice(["container", "pod"])
    memory = STATIC_MEMORY if draw.random() < 0.6 else {}
    return configure(folder, machine, unplaced, topologyManagerPolicy=policy, topologyManagerScope=scope, **memory)


class History(JudgedNode):
    """Draws the steps. On a healthy node, the disk, NRI and the agent never fail, and systemd never reloads."""

    def __init__(self, node, config, draw, *, is_healthy=False):
        super().__init__(node, config, draw.choice(["containerd", "containerd", "cri-o"]))
        self.draw = draw
        self.is_healthy = is_healthy
        self.is_interruptible = True
        self.is_agent_running = False
        self.written_pod = None  # whose cgroup the interrupted loop is about to write
        self.needs_resync = False  # `test_written_histories.py` has a case for each cause
        self.has_unseen_resize = False  # and for this excuse for drift
        self.count = 0

    # --- the course of a history ---

    def run(self):
        for _ in range(STEPS):
            self.take_step()
        self.settle()
        with self.uninterrupted():
            self.shrink_full_cache()
        self.draw.choices([self.release_with_agent, self.release_without_agent, self.roll_back], [1, 2, 1])[0]()

    def take_step(self):
        try:
            if self.draw.random() < 0.15:
                self.agent.is_busy = True  # with something other than a write
            faults = self.list_faults(self.toggle_disk, self.toggle_nri)
            self.run_event(self.list_kubelet_events() + [self.shrink_full_cache] * 2 + faults)
            self.agent.is_busy = False
            reactions = [self.agent.drain] * 24 + [self.agent.step] * 8 + [self.settle] * 6
            self.draw.choice(reactions + self.list_faults(self.restart_agent))()
            self.follow_memory()
        except Killed:
            self.agent.close()
            self.start_agent()
        self.node.manager.let_time_pass()
        self.check_wait()

    def list_faults(self, *events):
        return [] if self.is_healthy else list(events)

    def list_kubelet_events(self):
        others = [self.restart, self.debug, self.delete, self.deliver_late, self.node.update_qos_cgroup, self.allocate]
        return [self.advance] * 12 + [self.resize] * 8 + others + self.list_faults(self.daemon_reload)

    def run_event(self, events):
        with self.uninterrupted():  # the runtime sends one event at a time
            self.draw.choice(events)()
        self.check_wait()

    @contextmanager
    def uninterrupted(self):
        before, self.is_interruptible = self.is_interruptible, False
        try:
            yield
        finally:
            self.is_interruptible = before

    def interrupt(self, subject):
        if self.is_interruptible and self.draw.random() < 0.3:
            self.tell("before a write to", subject.removeprefix(str(self.node.kernel.root))[-110:])
            self.written_pod = next((pod for pod in self.node.pods.values() if f"pod{pod.uid}" in subject), None)
            self.run_event([*self.list_kubelet_events(), self.follow_memory, *self.list_faults(self.toggle_nri)])
            self.written_pod = None
            self.kill_by_chance(0 if self.is_healthy else 0.02)
            self.needs_resync |= self.agent.is_killed and subject.endswith(".scope/cpu.max")  # its drop-in is ahead

    def kill_by_chance(self, chance):
        self.agent.is_killed = self.draw.random() < chance

    # --- the agent ---

    def start_agent(self):
        super().start_agent()
        self.agent.before_write = self.interrupt
        self.is_agent_running = True

    def end_agent(self):
        """Stop the agent cleanly, or kill it at rest or before one of the writes of its next passes."""
        self.tell("the agent ends")
        if self.draw.random() < 0.5:
            with self.uninterrupted():
                self.agent.stop()
        else:
            self.agent.before_write = lambda subject: self.kill_by_chance(0.4)
            with suppress(Killed):
                self.agent.drain()
        self.agent.close()
        self.is_agent_running = False

    def restart_agent(self):
        self.end_agent()
        self.start_agent()

    def follow_memory(self):
        self.agent.follow_memory(self.draw.choice((0, 1, 5, 30)))

    def toggle_disk(self):
        self.disk.fault = "" if self.disk.fault else self.draw.choice(["full", "unflushed"])
        self.tell("disk:", self.disk.fault or "works")

    def toggle_nri(self):
        if self.node.gate is not None:
            self.tell("NRI disconnects")
            self.agent.disconnect()
        if self.draw.random() < 0.7:
            self.tell("NRI connects")
            self.agent.connect()

    # --- the kubelet ---

    def choose_pod(self, condition):
        pods = [pod for pod in self.node.pods.values() if condition(pod) and not pod.is_deleted]
        return self.written_pod if self.written_pod in pods else self.draw.choice(pods or [None])

    def send_status(self, pod):
        super().send_status(pod)
        if self.draw.random() < 0.7:  # otherwise the source lags behind
            self.deliver_all(pod)

    def deliver_late(self):
        if pod := self.choose_pod(lambda pod: self.in_transit[pod]):
            self.tell("deliver a late status of", pod.uid)
            self.deliver(pod)

    def advance(self):
        pod = self.choose_pod(lambda pod: pod.next_container)
        if pod is None or (self.written_pod is None and self.draw.random() < 0.1):
            self.bind()
        else:
            self.advance_pod(pod)

    def bind(self, name=""):
        if len(self.node.pods) >= MAX_PODS:
            self.delete_pod(self.draw.choice(list(self.node.pods.values())))
        self.count += 1
        qos, millis, pod_millis = self.draw.choice(SHAPES)
        self.bind_pod(f"p{self.count:02}", millis, qos, pod_millis, name)

    def restart(self):
        if pod := self.choose_pod(lambda pod: "app" in pod.running and pod.actual == pod.allocated):
            self.stop(pod, "app")
            self.create_and_start(pod, "app")

    def debug(self):
        if pod := self.choose_pod(lambda pod: "app" in pod.running and "debug" not in pod.ids):
            self.create_and_start(pod, "debug")

    def delete(self):
        """A StatefulSet replaces a pod that is deleted by force at once."""
        if pod := self.choose_pod(lambda pod: True):
            is_known = self.read_saved_sizes(pod) == pod.allocated  # no status would report a later resize
            by_force = is_known and not pod.next_container and self.draw.random() < 0.7
            if by_force:
                self.deliver_all(pod)
            self.delete_pod(pod, by_force=by_force)
            if by_force:
                self.bind(pod.name or pod.uid)

    def resize(self):
        """Take a pod through some steps of a resize. The agent may see each before the next, or much later."""
        pod = self.choose_pod(lambda pod: not pod.next_container)
        if pod is None:
            return
        is_waiting = (pod.requested and not pod.verdict) or (pod.actual != pod.allocated and not pod.is_blocked)
        if not is_waiting or self.draw.random() < 0.2:
            self.request_resize(pod, **self.draw_sizes(pod))
            if pod in self.delivered and self.draw.random() < 0.5:
                self.deliver_spec(pod)
        if pod.requested and self.draw.random() < 0.7:
            self.decide(pod)
        if pod.actual != pod.allocated and self.draw.random() < 0.7:
            self.apply(pod)

    def shrink_full_cache(self):
        """Lower the limit of a container that is full of page cache. The kubelet refuses that."""
        pod = self.choose_pod(lambda pod: not pod.next_container and pod.qos is GUARANTEED and not pod.error)
        if pod is None or pod.requested or pod.actual != pod.allocated:
            return
        size = pod.allocated["app"]
        self.use_memory(pod, "app", size.mib // 8)
        self.request_resize(pod, app=Size(size.millis, max(size.mib // 2, 32)))
        if pod.requested:
            self.decide_resize(pod)
            self.apply(pod)
            self.catch_up()
            self.follow_memory()

    def allocate(self):
        if pod := self.choose_pod(lambda pod: "app" in pod.running and pod.error == BLOCKED):
            self.use_memory(pod, "app", self.draw.choice((2, pod.actual["app"].mib - 1)))

    def draw_sizes(self, pod):
        if pod.actual != pod.allocated and self.draw.random() < 0.5:  # a revert
            return {name or "pod_level": size for name, size in pod.actual.items()}
        if POD in pod.allocated:
            app = self.draw.choice((500, 1000, 2000))
            return {"app": app, "pod_level": app + self.draw.choice((1000, 1500, 2000, 7000))}
        name = self.draw.choice([name for name in pod.containers if name != "init"])
        return {name: Size(self.draw.choice(MILLIS), self.draw.choice(MIB))}

    def decide(self, pod):
        verdict = self.draw.choices(["", "Deferred", "Infeasible"], [8, 1, 1])[0]
        if not verdict and self.is_agent_running and self.read_saved_sizes(pod) == pod.allocated | pod.requested:
            self.has_unseen_resize = True  # it is reverted before the agent has seen it
        self.decide_resize(pod, verdict, is_blocked=self.draw.random() < 0.2)

    def apply(self, pod):
        is_followed = self.is_agent_running and self.draw.random() < 0.5
        self.apply_resize(pod, self.agent.drain if is_followed else lambda: None)
        self.needs_resync |= pod is self.written_pod

    # --- at rest ---

    def settle(self):
        """End all faults, and let the kubelet do what it can. Without a resync, each cgroup must then be right, and stay so."""
        self.tell("settle")
        with self.uninterrupted():
            self.disk.fault = ""
            if self.agent.manager.needs_save:
                self.agent.inbox.notify()  # the loop retries after a second
            if self.node.gate is None:
                self.agent.connect()
            if self.draw.random() < 0.5:
                self.catch_up()
            for pod in list(self.node.pods.values()):
                self.finish_resize(pod)
            self.catch_up()
            if self.needs_resync and not self.is_healthy:  # see "Where a cpuset is stored" in INTERNALS.md
                self.daemon_reload()
                self.agent.call("look")
                self.needs_resync = False
            self.check_all()
            self.check_wait_succeeds()
            self.check_memory()
            if self.is_healthy and self.has_unseen_resize:
                self.count_new_drift()
                self.has_unseen_resize = False
            elif self.is_healthy:
                self.check_drift()
            elif self.draw.random() < 0.3:
                self.daemon_reload()
                self.check_all("after a daemon-reload")
            if self.draw.random() < 0.3:
                self.check_resync()

    def finish_resize(self, pod):
        """A blocked resize may stay so. Any other must succeed, at the latest once the agent has seen that it is admitted."""
        if pod.is_deleted or pod.next_container:
            return
        if pod.requested and not pod.verdict:
            self.decide(pod)
        pod.is_blocked &= self.draw.random() < 0.7
        if pod.actual != pod.allocated:
            self.apply(pod)
        if pod.error == BLOCKED and not (pod.is_blocked or (pod.requested and not pod.verdict)):
            self.check_decrease(pod)
        if pod.error == REJECTED:
            self.catch_up()
            self.apply(pod)
            self.expect(not pod.error, "the kernel rejects the kubelet's second attempt", pod.uid)

    def check_all(self, when="at rest"):
        super().check_all(when)
        for pod, name in self.node.list_running():
            wanted = self.find_intent(pod, name)
            if wanted.own and wanted.own != wanted.settings.cpus:  # otherwise cgroup v1 rejects the resize back
                has_quota = self.node.read_quota_us(pod, None) != NO_LIMIT
                self.expect(has_quota, f"a pod that lacks CPUs has no quota {when}", pod.uid, name)

    # --- the ways out ---

    def release_with_agent(self):
        with self.uninterrupted():
            warnings = self.release_through_agent()
        self.end_agent()
        self.check_released(warnings)

    def release_without_agent(self):
        """End the agent with work to do, and let the kubelet go on without it."""
        self.run_event(self.list_kubelet_events())
        self.end_agent()
        self.pinned.clear()
        for _ in range(self.draw.randrange(10)):
            self.run_event([self.resize] * 4 + [self.advance, self.restart, self.daemon_reload])
        self.node.manager.let_time_pass()
        self.check_released(self.release_directly())

    def roll_back(self):
        self.end_agent()
        self.check_rollback()


def list_seeds():
    if chosen := os.environ.get("PINFOLD_HISTORY_SEEDS"):
        return list(CPUSet.parse(chosen))
    return [seed if seed == 9 else pytest.param(seed, marks=pytest.mark.long(light=True)) for seed in range(24)]


@pytest.mark.parametrize("seed", list_seeds())
def test_containers_have_their_cpus_and_cpu_time_from_their_start_until_pinfold_has_left(
    tmp_path,
    machine,  # noqa: F811
    caplog,
    seed,
):
    draw = random.Random(seed)
    driver = Driver.CGROUPFS if seed % 5 >= 3 else Driver.SYSTEMD
    config = build_config(tmp_path, machine, draw, draw.choice(["best-effort", "single-numa-node"]))
    with remembering_node(tmp_path, driver, KERNELS[seed % len(KERNELS)]) as node:
        node.kernel.has_v1_quota_rule = seed % 5 == 4
        with History(node, config, draw, is_healthy=seed % 4 == 2).judging(caplog) as history:
            history.run()
