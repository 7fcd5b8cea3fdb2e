"""The size of the node, the agent's settings, and the phases of one run."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from benchmarks.harness.machine import ROOT

CPUS_PER_NUMA_NODE = 48


@dataclass(frozen=True, slots=True, kw_only=True)
class Size:
    """What the node has at first, and how much happens on it."""

    numa_nodes: int
    units: int
    irqs: int
    burstable_pods: int
    fractional_pods: int
    pinned_pods: int
    arrivals: int  # in each phase but the burst
    burst: int
    waiting: int  # the number of unplaced pods, and that of resizes that wait
    systemd_call_seconds: float
    sandbox_seconds: float  # for the kubelet to admit a pod, and again for the runtime to set up its sandbox
    container_seconds: float  # from the creation of a container to its start

    @property
    def cpus(self) -> int:
        return self.numa_nodes * CPUS_PER_NUMA_NODE


LARGE = Size(
    numa_nodes=16,
    units=450,
    irqs=2000,
    burstable_pods=120,
    fractional_pods=30,
    pinned_pods=100,
    arrivals=3,
    burst=8,
    waiting=4,
    systemd_call_seconds=0.009,  # systemd 252 beside 2,500 mounts
    sandbox_seconds=0.15,
    container_seconds=0.05,
)
SMALL = Size(
    numa_nodes=2,
    units=6,
    irqs=40,
    burstable_pods=2,
    fractional_pods=2,
    pinned_pods=12,
    arrivals=1,
    burst=2,
    waiting=1,
    systemd_call_seconds=0.0,
    sandbox_seconds=0.0,
    container_seconds=0.0,
)


class Variant(StrEnum):
    """The difference from the chart's configuration."""

    DEFAULT = "default"
    HOST_ISOLATION = "host-isolation"
    SINGLE_NUMA_NODE = "single-numa-node"  # with the memory policy Static


class Phase(StrEnum):
    """A part of the scenario."""

    ARRIVALS = "arrivals"
    TURNOVER = "turnover"
    BURST = "burst"
    WAITING = "waiting"


@dataclass(frozen=True, slots=True)
class Options:
    """The inputs of one run.

    source: the source tree whose agent runs.
    wait_seconds: replaces the default of `enforcement.nri.waitSeconds`.
    preload: a Python file to run in the agent's process before the agent, such as a profiler.
    environment: more variables for the agent.
    uses_launcher: if false, the agent's process runs nothing but the agent, and its cgroup writes need `write_watch`.
    """

    size: Size
    variant: Variant = Variant.DEFAULT
    phases: tuple[Phase, ...] = tuple(Phase)
    source: Path = ROOT
    wait_seconds: float | None = None
    preload: Path | None = None
    environment: Mapping[str, str] = frozendict()
    uses_launcher: bool = True
