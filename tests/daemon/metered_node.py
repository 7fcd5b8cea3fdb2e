"""Runs the real reconcile loop and interference meter on a fake cgroup v2 kernel with test-controlled counters and clock."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.observe.interference import InterferenceMeter
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.status.metrics import NodeCollector, NodeMetricsInput, format_metrics
from pinfold.status.node_view import NodeSnapshots
from pinfold.status.series import Counters
from tests.daemon.loops import looping
from tests.daemon.scripted_node import Node
from tests.harness.state_managers import rules, started

PERIOD = 10.0


class MeteredNode(Node):
    """Runs the pod `db`, whose container `main` has the exclusive CPUs 1-2, and the shared pod `web`."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (self.group,) = self.run_pod("db", main="2")
        self.run_pod("web", main="0.5")
        self.now, self.counters, self.views = 1000.0, Counter(), NodeSnapshots()
        self.online, self.has_psi = set(range(8)), True
        (folder / "proc").mkdir()

    def elapse(self, **amounts):
        """Advance one period, and make the agent take a sample."""
        self.advance(**amounts)
        self.call("look")

    def advance(self, *, own=0.0, others=0.0, full=0.0, steal=0.0, throttled=0, pod_throttled=0):
        """Advance one period, and add the given seconds to the CPU counters of pod `db`."""
        self.now += PERIOD
        idle = PERIOD - (own + others + steal) / 2
        now = self.counters
        now.update(own=own, full=full, steal=steal / 2, idle=idle, throttled=throttled, pod_throttled=pod_throttled)
        times = f"0 0 0 {now['idle'] * 75:.0f} {now['idle'] * 25:.0f} 0 0 {now['steal'] * 100:.0f} 0 0"
        (self.folder / "proc/stat").write_text("".join(f"cpu{cpu} {times}\n" for cpu in self.online))
        directory = self.kernel.root / self.group
        for each, periods in ((directory, now["throttled"]), (directory.parent, now["pod_throttled"])):
            (each / "cpu.stat").write_text(f"usage_usec {now['own'] * 1e6:.0f}\nnr_throttled {periods}\n")
            pressure = f"some avg10=0.00 total={self.now * 1e6:.0f}\nfull avg10=0.00 total={now['full'] * 1e6:.0f}\n"
            (each / "cpu.pressure").write_text(pressure if self.has_psi else pressure.partition("full")[0])

    def call(self, method, **params):
        return self.daemon.call(method, params)

    def readings(self):
        return {(each["name"], each["container"]): each for each in self.call("status")["interference"]}

    def reading(self):
        return self.readings()["db", "main"]

    def shares(self):
        reading = self.reading()
        return reading["level"], reading["lost"], reading["others"], reading["steal"]

    def metrics(self, *, pod_names=True):
        observed = replace(NodeMetricsInput.of(self.views.read()[1]), interference=self.daemon.interference())
        collector = NodeCollector(lambda: observed, Counters(), dict, kubelet_names=False, pod_names=pod_names)
        return format_metrics(collector.collect())


@contextmanager
def metered(folder: Path, node: MeteredNode | None = None, managers=None, **options) -> Iterator[MeteredNode]:
    """Run the agent until it has taken its first sample."""
    node, under = node or MeteredNode(folder), rules(managers)
    groups = KubeletCgroups(node.hierarchy, "/")
    enforcer = CgroupEnforcer(node.hierarchy, groups.find, time.monotonic)
    enforcement = Enforcement(enforcer=enforcer, hierarchy=node.hierarchy, kubelet=groups)
    meter = InterferenceMeter(enforcement, folder, node.kernel.root, lambda: node.now)
    under = replace(under, options=replace(under.options, resync_seconds=3600, **options))
    with (
        started(folder / "state", under) as manager,
        looping(manager, enforcement, node, meter=meter, views=node.views) as node.daemon,
    ):
        node.elapse()
        yield node
