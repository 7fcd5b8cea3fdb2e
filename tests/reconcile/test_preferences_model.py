"""Pods with random CPU preferences on captured machines. The expected CPUs come from a separate reading of sysfs."""

from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from pinfold.checkpoints.formats.state import decode, encode
from pinfold.checkpoints.repair.apply import plan_repair, with_all_steps
from pinfold.checkpoints.repair.plan import Change
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU_PREFERENCES, HIDE_HYPERTHREADS, ContainerKind
from pinfold.policies.managers import policy_in_force, start
from pinfold.policies.resize_reservations import free_for_new_pods
from pinfold.topology.sysfs.capture import open_sysroot
from tests.harness.machines import EVERY, UNUSUAL, UNUSUAL_SHARED
from tests.harness.shared import SHARED
from tests.policies.resize_model import Model
from tests.topology.sysfs.sysfs_machines import FIXTURES

MACHINES = [*UNUSUAL, FIXTURES / "two-socket-smt", FIXTURES / "hybrid-p-e-cores", *sorted(FIXTURES.glob("*l3*"))]
MACHINES_SHARED = [*UNUSUAL_SHARED, SHARED / "sysfs/x86-epyc-naples-7451-2s.tar.xz"]


def read_sets(root: Path, pattern: str) -> dict[Path, set[int]]:
    found = {}
    for path in sorted(root.glob(pattern)):
        parts = [each.split("-") for each in path.read_text().strip("\0\n ").split(",") if each]
        found[path] = {cpu for each in parts for cpu in range(int(each[0]), int(each[-1]) + 1)}
    return found


class Sysfs:
    def __init__(self, root: Path) -> None:
        cpus = root / "sys/devices/system/cpu"
        self.cores = {frozenset(each) for each in read_sets(cpus, "cpu*/topology/thread_siblings_list").values()}
        caches = read_sets(cpus, "cpu*/cache/index*/shared_cpu_list")
        self.caches = [
            own for path, own in caches.items() if int(path.with_name("level").read_text().strip("\0\n")) >= 3
        ]
        nodes = read_sets(root, "sys/devices/system/node/node*/cpulist")
        self.nodes = {int(path.parent.name[4:]): own for path, own in nodes.items()}
        types = {path.parent.name: own for path, own in read_sets(root, "sys/devices/cpu_*/cpus").items()}
        self.types = {"performance-cores": types.get("cpu_core"), "efficiency-cores": types.get("cpu_atom")}


@cache
def read_sysfs(path: Path) -> Sysfs:
    with open_sysroot(path) as root:
        return Sysfs(root)


class PreferenceModel(Model):
    def __init__(self, seed: int, captured) -> None:
        super().__init__(seed, captured)
        self.sysfs, self.wishes = read_sysfs(captured[seed % len(captured)]), {}
        self.online = set(self.managers.machine.topology.all)
        self.step = max(self.step, self.random.choice([1, *[max(map(len, self.sysfs.cores), default=1)] * 2]))
        self.met = 0

    def choose(self) -> list[str]:
        choose = self.random.choice
        words = [
            choose(["", "whole-cores", "one-thread-per-core"]) * bool(self.sysfs.cores),
            choose(["", *self.sysfs.types]) * all(self.sysfs.types.values()),
            choose(["", "", "one-l3-cache"]) * bool(self.sysfs.caches),
            choose(["", f"numa-node={choose([*self.sysfs.nodes] or [0])}"]) * bool(self.sysfs.nodes),
        ]
        return [each for each in words[: 3 + (self.source == "manifests")] if each and self.random.random() < 0.8]

    def build(self, name: str, most: int, fractions: float):
        words = self.wishes.setdefault(name, self.choose())
        annotations = {CPU_PREFERENCES: ",".join(words)} if words else {}
        if words == ["one-thread-per-core"]:
            annotations = {HIDE_HYPERTHREADS: "true"}
        return replace(super().build(name, most, fractions), annotations=annotations)

    def cores(self) -> list[set[int]]:
        return [set(each) & self.online for each in self.sysfs.cores if each & self.online]

    def accepted(self, name: str) -> list[set[int]]:
        cpus = set(self.online)
        for word in self.wishes[name]:
            cpus &= self.sysfs.nodes[int(word[10:])] if word.startswith("numa") else self.sysfs.types.get(word, cpus)
        return [cpus & each for each in self.sysfs.caches] if "one-l3-cache" in self.wishes[name] else [cpus]

    def check_preferences_are_met(self) -> None:
        grants, pods = self.state.grants, {uid: each.pod for uid, each in self.state.pods.items()}
        options = CgroupOptions(topology=self.managers.machine.topology)
        for name, pod in pods.items():
            if not (held := set(grants.cpu.held_by(name))) or not (words := self.wishes[name]):
                continue
            self.met += 1
            assert any(held <= each for each in self.accepted(name)), (name, words, held)
            touched = [core for core in self.cores() if core & held]
            if {"whole-cores", "one-thread-per-core"} & {*words}:
                assert all(core <= held for core in touched), (name, words, held)
            if nodes := [int(word[10:]) for word in words if word.startswith("numa")]:
                assert self.memory_nodes(name) in (0, 1 << nodes[0]), (name, words)
            for container in pod.containers:
                if (own := grants.cpu.entries[name].get(container.name)) and container.kind is not ContainerKind.INIT:
                    cpuset = set(intent(ContainerCgroup(name, container.name), grants, pods, options).settings.cpus)
                    threads = {min(core) for core in touched if core & set(own)}
                    assert cpuset == (threads if "one-thread-per-core" in words else set(own)), (name, words, own)

    def check_rejection_is_needed(self, before, name: str) -> None:
        """Without NUMA alignment and pinned memory, a container is admitted if accepted CPUs add up to its request."""
        managers, pod = self.managers, self.pods.get(name)
        if pod is None or managers.aligned or managers.memory or self.shapes[name] != "one" or self.source != "kubelet":
            return
        count = pod.containers[0].resources.requests["cpu"].number
        if count % 1 or not self.wishes[name] or self.state.grants.cpu.held_by(name):
            return
        free = set(free_for_new_pods(managers, before.grants, before.pods.values()).cpu.default - managers.cpu.reserved)
        is_whole = managers.cpu.options.full_pcpus_only or {"whole-cores", "one-thread-per-core"} & {*self.wishes[name]}
        for cpus in self.accepted(name) if managers.machine.has_l3 else ():
            sums = {0}
            for unit in self.cores() if is_whole else [{each} for each in self.online]:
                sums |= {each + len(unit) for each in sums if unit <= cpus & free}
            assert count not in sums, (name, self.wishes[name], self.state.pods[name].unplaced)

    def lose_a_core_and_repair(self) -> None:
        """Reserve one allocated thread, as a changed configuration can."""
        if not (held := list(self.state.grants.cpu.held)):
            return
        was, config = policy_in_force(self.managers, self.managers.config), self.managers.config
        config = replace(config, reserved_cpus=config.reserved_cpus | CPUSet.of([self.random.choice(held)]))
        self.managers = start(self.managers.machine, config)
        change = Change(was, policy_in_force(self.managers, config))
        self.state = with_all_steps(
            self.state, plan_repair(self.managers, self.state.grants, self.state.pods, change), change
        )
        assert not self.state.grants.cpu.held & config.reserved_cpus


@pytest.mark.parametrize(
    ("seeds", "captured"),
    [
        pytest.param(range(12), MACHINES, id="quick"),
        pytest.param(range(12, 45), MACHINES, id="long", marks=pytest.mark.long),
        pytest.param(range(30), MACHINES_SHARED, id="shared", marks=pytest.mark.shared),
        pytest.param(range(12 * len(EVERY)), EVERY, id="every-machine", marks=pytest.mark.exhaustive),
    ],
)
def test_preferences_hold_through_resizes_restarts_and_a_repair(seeds, captured) -> None:
    met = 0
    for seed in seeds:
        model = PreferenceModel(seed, captured)
        print(model.label)
        for _ in range(16):
            before, choice = model.state, model.random.random()
            name = model.random.choice(list(model.state.pods)) if model.state.pods else ""
            if not name or choice < 0.45:
                model.arrive()
                model.check_rejection_is_needed(before, f"p{len(model.shapes) - 1}")
            elif choice < 0.55:
                model.leave(name)
            else:
                model.request(model.build(name, model.random.choice([2, 2, 6]), 0.15))
            model.check_accounts()
            model.check_preferences_are_met()
            model.check_reservations_are_bounded()
        model.check_nothing_is_left_to_do()
        model.state = decode(encode(model.state))
        model.lose_a_core_and_repair()
        model.check_preferences_are_met()
        met += model.met
    assert met > 10 * len(seeds)
