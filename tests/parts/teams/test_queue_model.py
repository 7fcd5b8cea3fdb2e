"""Random queue trees and pods on several machines, with restarts, and with crashes in the middle of an eviction.

The model knows only what the test did. It adds up the queues itself, and repeats each reclaim with the node's admission alone.
"""

import random
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.daemon.publish.decision_log import CURRENT, DecisionLog
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.state import PodRecord, ResizeState
from pinfold.parts.queues.rules.reclaim import Reclaimer, Strategy, Victims
from pinfold.parts.queues.rules.reclaim_decision import decide_reclaim
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import remove
from pinfold.policies.pods.charge import pod_with_effective_resources
from pinfold.reconcile.queue_gate import ROOM_RESERVED
from pinfold.topology.sysfs.capture import open_sysroot
from tests.harness.machines import UNUSUAL
from tests.harness.snapshots import snapshot_of
from tests.parts.teams.queued_host import LABEL, PREEMPTIBILITY, QueuedHost, queue
from tests.tools.replay.recordings import differences, read_records

KINDS = ("preemptible",) * 9 + ("non-preemptible", "", "Preemptible")
PREFERENCES = ("",) * 12 + ("whole-cores", "numa-node=0", "numa-node=1", "one-l3-cache", "performance-cores")
ACTIONS = ("create",) * 6 + ("resize", "resize", "delete", "change_queue", "restart", "exit", "exit", "wait", "mask")


def requests(pod) -> Counter:
    return Counter({name: each.number for name, each in pod.containers[0].resources.requests.items()})


class Model:
    def __init__(self, folder: Path, captured: Path | None, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        by_priority = rng.random() < 0.7
        self.host = host = QueuedHost(folder, captured=captured, queue_priority_in_quota_reclaim=by_priority)
        self.unit = max(len(host.online) // 8, 1)
        host.memory_unit = max(each["memory"] for each in host.machine.numa_memory.values()) >> 25 << 20
        host.configure(topologyManagerPolicy=rng.choice(["none", "single-numa-node", "restricted"]))
        self.parents = {name: rng.choice(["", "x", "x", "y"]) for name in "abcd"} | {"x": "", "y": ""}
        host.queues = tuple(map(self.draw_queue, self.parents))
        host.workloads.on_terminate = self.check_reclaim
        self.pods: dict[str, tuple[str, str]] = {}  # queue and preemptibility by UID
        self.annotations: dict[str, dict[str, str]] = {}
        self.masked = host.observed["without_unit"] = set()
        self.created = 0
        self.reclaims: dict[float, tuple[str, list[PodRecord]]] = {}  # by time: the reclaimer's UID and the victims
        self.promised: set[float] = set()  # the unfinished reclaims whose reclaimer and queues are unchanged
        host.outputs["decision_log"] = DecisionLog(folder, 1 << 24)
        host.start()

    def draw_queue(self, name: str):
        rng, scale = self.rng, self.unit * (2 if name in "xy" else 1)
        quota, limit = rng.choice([0, 1, 2, 2, 4]) * scale, rng.choice([-1, -1, 3 * scale, 5 * scale])
        gib = rng.choice([-1, -1, -1, 6 * self.host.memory_unit / (1 << 30)])
        return queue(name, quota, limit, gib=gib, parent=self.parents[name], priority=rng.choice([1, 2, 3]))

    # --- operations ---

    def create(self) -> None:
        self.created += 1
        name = f"{self.rng.choice(['', 'pin.'])}p{self.created}"
        self.pods[name] = self.rng.choice([*"abcd" * 3, ""]), self.rng.choice(KINDS)
        preferences = self.rng.choice(PREFERENCES)
        self.annotations[name] = {CPU_PREFERENCES: preferences} if preferences else {}
        self.write(name)

    def resize(self) -> None:
        self.write(self.pick())

    def write(self, name: str) -> None:
        cpus, gib = self.rng.choice([1, 1, 2, 2, 3, 0.5]) * self.unit, self.rng.choice([1, 2])
        self.host.write(
            name,
            self.pods[name][0],
            cpus,
            self.pods[name][1],
            gib=gib,
            metadata={"annotations": self.annotations[name]},
        )
        if self.rng.random() < 0.2:  # an edit that only the next agent sees
            self.restart()

    def delete(self) -> None:
        del self.pods[name := self.pick()]
        self.host.workloads.running.discard(name)
        self.host.delete(name)

    def mask(self) -> None:
        """Mask or restore the unit of a pin."""
        if (name := self.pick()).startswith("pin."):
            self.masked = self.host.observed["without_unit"] = self.masked ^ {name}
            self.host.notify()

    def pick(self) -> str:
        name = self.rng.choice(list(self.pods))
        self.promised = {each for each in self.promised if self.reclaims[each][0] != name}
        return name

    def change_queue(self) -> None:
        changed = self.rng.choice(list(self.parents))
        self.promised.clear()
        self.host.set_queues(*(self.draw_queue(changed) if each.name == changed else each for each in self.host.queues))

    def restart(self) -> None:
        self.host.restart()

    def exit(self) -> None:
        if stopping := [each.uid for each in self.host.reclaim.evictions if each.is_in_progress(self.host.state)]:
            self.host.workloads.running.discard(self.rng.choice(stopping))

    def wait(self) -> None:
        self.host.wait(31)

    def step(self) -> None:
        host = self.host
        host.workloads.dies = self.rng.choice(["", "", "", "before", "after"])
        getattr(self, self.rng.choice(ACTIONS) if self.pods else "create")()
        host.run()
        self.check_writes()
        stopping = {each.uid for each in host.reclaim.evictions if each.is_in_progress(host.state)}
        host.workloads.running |= (host.state.pods.keys() & self.pods.keys()) - stopping

    # --- properties ---

    def find_excess(self, state) -> dict[tuple[str, str], float]:
        """Return the usage under each limit and quota that `state` exceeds."""
        usage = Counter()
        for record in state.pods.values():
            deferred = record.resize.desired if record.resize.state is ResizeState.DEFERRED else record.pod
            size, labels = requests(record.pod) | requests(deferred), record.pod.labels
            name = labels.get(LABEL, "")
            while name:
                usage[name, "limit"] += size["cpu"] * 1000
                usage[name, "memory"] += size["memory"]
                usage[name, "quota"] += size["cpu"] * 1000 * (labels.get(PREEMPTIBILITY) != "preemptible")
                name = self.parents[name]
        bounds = {}
        for each in self.host.queues:
            own = {"limit": each.limit.cpu, "quota": each.deserved.cpu, "memory": each.limit.memory}
            bounds |= {(each.name, kind): bound for kind, bound in own.items() if bound >= 0}
        return {key: usage[key] for key, bound in bounds.items() if usage[key] > bound}

    def exceeds_a_bound(self, before, after) -> bool:
        earlier = self.find_excess(before)
        return any(used > earlier.get(key, 0) for key, used in self.find_excess(after).items())

    def fits_without(self, pod, uids) -> bool:
        manager, state = self.host.manager, self.host.state
        for uid in uids:
            pods = {other: each for other, each in state.pods.items() if other != uid}
            state = replace(state, pods=pods, grants=remove(manager.managers, state.grants, uid))
        after = replace(state, pods={**state.pods, pod.uid: PodRecord(pod)})
        is_admitted = admit_pod(snapshot_of(manager.managers, manager.node_capacity, state), pod).admitted
        return is_admitted and not self.exceeds_a_bound(state, after)

    def check_reclaim(self) -> None:
        """At the first signal: the victims are marked, their eviction makes room, and each one is needed."""
        host = self.host
        evictions = [each for each in host.reclaim.evictions if each.is_in_progress(host.state)]
        (decided,) = {each.decided_seconds for each in evictions}
        if decided not in self.reclaims:
            pod, victims = host.manager.rejected[evictions[0].reclaimer].pod, {each.uid for each in evictions}
            assert all(
                self.pods[uid][1] == "preemptible" and self.pods[uid][0] != self.pods[pod.uid][0] for uid in victims
            )
            assert pod.uid not in self.masked
            assert self.fits_without(pod, victims)
            self.check_order(pod, evictions)
            assert not any(self.fits_without(pod, victims - {uid}) for uid in victims)
            self.reclaims[decided] = pod.uid, [host.state.pods[uid] for uid in victims]
            self.promised.add(decided)

    def check_order(self, pod, evictions) -> None:
        """The priority rule takes no pod in whose place another rule allows one."""
        host = self.host
        kept = [eviction.uid for eviction in evictions if eviction.rule != Strategy.IN_QUOTA_QUEUE_PRIORITY]
        if len(kept) == len(evictions):
            return
        waiting = [rejection.pod for rejection in host.manager.rejected.values() if rejection.claims_room]
        waiting = [other for other in waiting if other.uid not in host.state.pods]
        shares = host.service.host_queues(LABEL)._divide(host.manager.node_capacity, host.state, waiting)[0]
        options = replace(host.options.queues, queue_priority_in_quota_reclaim=False)
        for uid in self.list_candidates(pod.uid):
            if uid not in kept and self.is_allowed(pod, [*kept, uid], shares, options):
                assert not self.fits_without(pod, [*kept, uid]), uid

    def list_candidates(self, reclaimer: str) -> list[str]:
        reclaimers = {uid for uid, _ in self.reclaims.values()}
        others = [uid for uid in self.host.state.pods if uid in self.pods and uid not in reclaimers]
        marked = [uid for uid in others if self.pods[uid][1] == "preemptible"]
        return [uid for uid in marked if self.pods[uid][0] not in ("", self.pods[reclaimer][0])]

    def is_allowed(self, pod, uids, shares, options) -> bool:
        def amounts(pod) -> ResourceQuantities:
            return ResourceQuantities(float(requests(pod)["cpu"] * 1000), float(requests(pod)["memory"]))

        ours, kind = self.pods[pod.uid]
        sizes = {uid: amounts(pod_with_effective_resources(self.host.state.pods[uid])) for uid in uids}
        victims = [Victims(self.pods[uid][0], (size,)) for uid, size in sizes.items()]
        return decide_reclaim(shares, Reclaimer(ours, amounts(pod), kind == "preemptible"), victims, options).allowed

    def check_writes(self) -> None:
        """No saved state takes a queue past a bound. The one that releases the victims has their reclaimer."""
        while self.host.writes:
            before, after = self.host.writes.pop(0)
            assert not self.exceeds_a_bound(before, after)
            for decided in list(self.promised):
                reclaimer, victims = self.reclaims[decided]
                had, has = (
                    {(uid, each.admitted_seconds) for uid, each in state.pods.items()} for state in (before, after)
                )
                if {(each.pod.uid, each.admitted_seconds) for each in victims} & had - has:
                    assert reclaimer in after.pods
                    self.promised.remove(decided)

    def check_nothing_is_missed(self) -> None:
        """The first waiting pod of each queue could not evict one more pod, by the fair shares that the accountant shows."""
        host, view = self.host, self.host.service.get_shard_view()
        served = {""}
        for rejection in host.manager.rejected.values():
            pod, ours = rejection.pod, self.pods[rejection.pod.uid][0]
            if pod.uid in host.state.pods or pod.uid in self.masked or ours in served:
                continue
            served.add(ours)
            for uid in self.list_candidates(pod.uid):
                is_allowed = self.is_allowed(pod, [uid], view.shares, host.options.queues)
                assert not (is_allowed and self.fits_without(pod, [uid])), (pod.uid, uid)

    def check_holds_can_end(self) -> None:
        """A pod is held back only while its queue has a running pod, whose end the first one waits for."""
        busy = {record.pod.labels.get(LABEL) for record in self.host.state.pods.values()}
        for rejection in self.host.manager.rejected.values():
            assert rejection.reason != ROOM_RESERVED or rejection.pod.labels[LABEL] in busy, rejection.message

    def check_end(self) -> None:
        """Without new input, evictions end, also across restarts. No service stays stopped after its admission."""
        host = self.host
        for _ in range(len(self.pods) + 2):
            before = len(self.reclaims)
            host.restart()
            host.wait(31)
            self.check_writes()
            if len(self.reclaims) == before and not host.reclaim.is_busy():
                assert not self.promised
                self.check_nothing_is_missed()
                self.check_holds_can_end()
                assert not [
                    each for each in host.reclaim.evictions if each.phase == "waiting" and each.uid in host.state.pods
                ]
                return
        raise AssertionError(f"evictions do not end: {host.evicted()[-6:]}")


def run(folder: Path, captured: Path | None, seeds: range) -> int:
    """Run the model with each seed, and return the number of reclaims."""
    reclaims = 0
    for seed in seeds:
        (folder / str(seed)).mkdir()
        model = Model(folder / str(seed), captured, seed)
        try:
            for _ in range(30):
                model.step()
            model.check_end()
            if captured is None and seed < 30:  # the log lacks the queues, so a rare history may replay differently
                assert differences(read_records(folder / str(seed) / CURRENT)) == []
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
        finally:
            model.host.kill()
        reclaims += len(model.reclaims)
    return reclaims


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 30), marks=pytest.mark.long),
        pytest.param(range(30, 600), marks=pytest.mark.exhaustive),
    ],
    ids=str,
)
def test_limits_hold_no_eviction_is_in_vain_and_evictions_end(tmp_path: Path, seeds: range) -> None:
    assert run(tmp_path, None, seeds) >= len(seeds) // 2


@pytest.mark.parametrize(
    "rounds", [pytest.param(1, marks=pytest.mark.long), pytest.param(20, marks=pytest.mark.exhaustive)]
)
def test_the_same_holds_on_unusual_machines(tmp_path: Path, rounds: int) -> None:
    reclaims = 0
    for number, captured in enumerate(UNUSUAL):
        with open_sysroot(captured) as root:
            reclaims += run(tmp_path, root, range(number * rounds, (number + 1) * rounds))
    assert reclaims
