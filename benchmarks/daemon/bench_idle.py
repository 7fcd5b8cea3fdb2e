"""Resource usage of an idle agent with 250 pods on 512 CPUs and the default periods, read from /proc.

A wake-up is a voluntary context switch of any of its threads.
"""

from __future__ import annotations

import time
from collections.abc import Iterator

from benchmarks.daemon.big_node import precise_cpu_ms, prepared, process_id, resident_mib, switches, until_ready
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Row, Target

SETTLE_SECONDS = 5.0  # until the startup work has finished
QUICK_SETTLE_SECONDS = 0.5  # until the threads that served the readiness requests have exited


def rows(scale: Scale) -> Iterator[Row]:
    pods, seconds = scale.pick(250, 5), scale.pick(30.0, 0.5)
    with prepared(pods) as agent:
        until_ready(agent, pods)
        time.sleep(scale.pick(SETTLE_SECONDS, QUICK_SETTLE_SECONDS))
        pid = process_id(agent)
        cpu, (woken, pushed), began = precise_cpu_ms(pid), switches(pid), time.perf_counter()
        time.sleep(seconds)
        took = time.perf_counter() - began
        cpu_after, (woken_after, pushed_after) = precise_cpu_ms(pid), switches(pid)
        resident, peak = resident_mib(pid), resident_mib(pid, "VmHWM")
    yield one(f"resident memory, {pods} pods", resident, "MiB", Target("< 80 MiB", "most", 80))
    yield one("peak resident memory", peak, "MiB")
    share = (cpu_after - cpu) / took / 10
    yield one("idle, share of one CPU", share, "%", Target("< 0.5 %", "most", 0.5))
    yield one("idle, wake-ups", (woken_after - woken) / took, "1/s", Target("no wake-up storm: < 20/s", "most", 20))
    yield one("idle, involuntary context switches", (pushed_after - pushed) / took, "1/s")


def one(what: str, value: float, unit: str, target: Target | None = None) -> Row:
    return Row(what, Figure.of([value]), unit, target=target)
