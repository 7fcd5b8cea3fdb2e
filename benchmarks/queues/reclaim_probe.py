"""Measures reclaim on a simulated host with 256 CPUs, and prints the CPU seconds of each case as JSON.

`bench_reclaim` runs each release's own copy of this file.
The arguments are the numbers of candidates, waiting pods and rounds, and then the obstacles for `measure_new_pods`.
"""

import json
import logging
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.harness.disks import disks
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.teams.rules.reclaim import decide_evictions
from pinfold.parts.teams.rules.trial import QueueInputs, Trial
from pinfold.reconcile.observation import Observation
from tests.parts.teams.queued_host import LABEL, QueuedHost, queue
from tests.topology.sysfs.sysfs_tree import regular, write_tree

_MARKED = "preemptible"
_NO_UID = {"uid": None}  # as in most manifests
_CPUS = 255  # for pods


@contextmanager
def _start_host(machine: Path, running: int, *queues: Any) -> Iterator[QueuedHost]:
    """Start a host whose queues `a` and `b` run preemptible pods of one CPU, with memory of different sizes."""
    with tempfile.TemporaryDirectory(dir=machine.parent) as name:
        host = QueuedHost(Path(name), *queues, captured=machine, queue_priority_in_quota_reclaim=True)
        host.memory_unit = 1 << 20
        host.configure(node={"maxPods": 1000})
        for number in range(running):
            host.write(f"run{number}", "ab"[number % 2], 1, _MARKED, gib=64 + number, metadata=_NO_UID)
        host.start()
        try:
            yield host
        finally:
            host.kill()


def _search_victims(host: QueuedHost, gate: Any, waiting: list[Any]) -> Any:
    managers = host.manager.managers
    node = host.manager.node_capacity
    return decide_evictions(Trial(managers, node, Observation(), QueueInputs(reclaim=gate)), host.state, waiting)


def measure_searches(machine: Path, candidates: int, rounds: int) -> dict[str, list[float]]:
    """Time the search for a pod that needs half of the candidates, and for one with CPU preferences."""
    queues = queue("prod", 200, priority=200), queue("a", candidates // 3), queue("b", candidates // 3)
    seconds: dict[str, list[float]] = {}
    with _start_host(machine, candidates, *queues) as host:
        host.put("fixed", "", _CPUS - candidates)
        host.call("pause", on=True)  # the pods wait, and nothing is evicted
        host.write("half", "prod", candidates // 2)
        annotations = {"pinfold.dev/cpu-preferences": "whole-cores,one-l3-cache"}
        host.put("cache", "prod", 16, metadata={"annotations": annotations})
        manager = host.manager
        for name in ("half", "cache") * rounds:
            host.service.apply_object_changes(QueueObjects(queues=queues))  # so that nothing is cached
            gate, waiting = host.service.host_queues(LABEL), [manager.rejected[f"default/{name}"].pod]
            began = time.process_time()
            found = _search_victims(host, gate, waiting)
            seconds.setdefault(name, []).append(time.process_time() - began)
            assert found or name == "cache", "no victims"
    return seconds


def measure_new_pods(machine: Path, waiting: int, rounds: int, obstacle: str) -> list[float]:
    """Time all iterations that a small new pod causes in the queue of the waiting pods, which is the slowest case.

    obstacle: why the others wait. With "room", they may reclaim, but the other queues are not far enough over their quotas.
    """
    running = min(waiting, 190)
    room = _CPUS - running
    prod = queue("prod", _CPUS, -1 if obstacle == "room" else room)
    seconds = []
    with _start_host(machine, running, prod, queue("a", running // 2 - 1), queue("b", running // 2 - 1)) as host:
        if obstacle == "order":
            host.put("own", "prod", room // 2)
            host.put("first", "prod", room - 5)
        least = 6 if obstacle == "order" else room + 10
        for number in range(waiting):
            host.write(f"wait{number}", "prod", least + number % 20, gib=64 + number, metadata=_NO_UID)
        host.run()
        for number in range(rounds):
            host.write(f"new{number}", "prod", "100m", metadata=_NO_UID)
            began = time.process_time()
            host.run()
            seconds.append(time.process_time() - began)
            assert f"default/new{number}" in host.state.manifest_uids, "the new pod waits"
    return seconds


def main() -> None:
    logging.disable(logging.CRITICAL)
    candidates, waiting, rounds = map(int, sys.argv[1:4])
    with disks() as folders:
        machine, tree = (
            folders["tmpfs"] / "machine",
            regular(nodes=2, caches=4, cores=16, threads=2, memory_kib=256 << 20),
        )
        write_tree(machine, replace(tree, cpus=tuple(replace(cpu, caches=cpu.caches[-1:]) for cpu in tree.cpus)))
        seconds = measure_searches(machine, candidates, rounds)
        for obstacle in sys.argv[4:]:
            seconds[obstacle] = measure_new_pods(machine, waiting, rounds, obstacle)
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
