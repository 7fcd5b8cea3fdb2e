"""An exception in a lint, a hint, a meter, a scan of the host or an unused part costs only that result."""

import inspect
import pkgutil
import time
from pathlib import PurePosixPath

import pytest

from pinfold.config.schema import Config
from pinfold.daemon.enforce.host_isolation import HostIsolation
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.pins import confined_units
from pinfold.daemon.pins.confined_units import ConfinedUnits
from pinfold.daemon.publish.taint_readiness import StartupTaint
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.model.problems import Problem
from pinfold.parts.device_plugin.feature import TokenAdvertiser
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.pins.own_cgroups import ContainedSlices
from pinfold.pods.sources.listed_pods import PodCache
from tests.daemon.scripted_node import Node
from tests.daemon.simulation import Simulation
from tests.harness.agents import pod_text
from tests.harness.waiting import wait_until
from tests.isolation.scripted_host import ScriptedHost

OTHER_PROBLEM = Problem("the disk is full")
PARTS = [  # a class stands for all of its methods
    "daemon.enforce.passes:Enforcement.problems",
    "daemon.enforce.host_isolation:HostIsolation",
    "daemon.enforce.host_isolation:HostIsolation.confinements",
    "daemon.pins.confined_units:ConfinedUnits.problems",
    "daemon.pins.confined_units:UnitAvoidance",
    "daemon.observe.devices:DeviceWatch.problems",
    "daemon.observe.devices:DeviceWatch.report_misaligned",
    "daemon.observe.interference:InterferenceMeter",
    "daemon.observe.memory:MemoryWatch",
    "daemon.observe.observer:describe_ignored_keys",
    "daemon.publish.events:EventRecorder.record_decisions",
    "daemon.publish.events:EventRecorder.write_decision_log",
    "daemon.publish.taint_readiness:StartupTaint",
    "parts.device_plugin.feature:TokenAdvertiser",
    "daemon.node_status:isolcpus_warning",
    "pods.sources.listed_pods:lint_metadata",
    "enforcement.cgroups.pin_slices:WorkloadSlices",
    "enforcement.affinities:AffinityReader",
    "enforcement.affinities:AffinityReader.read_cgroups",
    "pins.unit_files:UnitFileReader.read_stamp",
    "policies.allocation.draft:parse_prediction",
    "policies.host_units.avoidance:_Search",
    "explain.rules.waiting:WaitingPods.list_rejected_edits",
    "reconcile.steps.reconciliation:admit_beside_claims",
]


class Worker(Simulation):
    """An agent with all parts that run without being configured, beside a kubelet."""

    def __init__(self, folder):
        super().__init__(folder)
        self.kubelet, self.pods = Node(folder), PodCache("kubelet")
        self.kubelet.view = self._list_pods
        self.sources.append(self.kubelet)
        self.host = ScriptedHost(folder / "root")
        isolator = self.host.isolator()
        isolation = HostIsolation(isolator, frozenset)
        taint = StartupTaint(Config(), None, None, None, pytest.fail)
        # The lambdas look up the methods that the tests replace.
        self.inputs["units"] = ConfinedUnits(isolator, frozenset, lambda: isolation.confinements())  # noqa: PLW0108
        sources = {"taint": lambda: taint.problems(), "disk": lambda: [OTHER_PROBLEM]}  # noqa: PLW0108
        self.outputs = {"host": isolation, "problem_sources": sources}
        self.configure(topologyManagerPolicy="best-effort")

    def _list_pods(self):
        self.pods.replace(list(self.kubelet.pods.values()))
        return self.pods.build_source_view(time.monotonic())

    def build_features(self):
        return [TokenAdvertiser(Config(), None, self.inbox.notify), *super().build_features()]

    def build_enforcement(self):
        hierarchy = self.kubelet.hierarchy
        pods = KubeletCgroups(hierarchy, "/")
        slices = ContainedSlices(hierarchy, PurePosixPath("pinfold.slice"), None, self.folder, self.folder)
        enforcer = CgroupEnforcer(hierarchy, lambda: {**slices.find(), **pods.find()}, time.monotonic)
        return Enforcement(
            enforcer=enforcer, hierarchy=hierarchy, kubelet=pods, slices=slices, exec_cgroups=ExecCgroups(hierarchy)
        )

    def run_pinned_pod(self, name):
        """Start a pod, check that it is pinned, served and reported, and return the problems of the ready agent."""
        (container,) = self.kubelet.run_pod(name, app="1")
        self.notify()
        assert self.kubelet.allowed(container)[0] == self.granted()[name]
        assert name in {pod for _, pod in self.answers[-1].get} & self.reports[-1].pods.keys()
        self.call("look")
        status = self.call("status")
        assert status["ready"], status["problems"]
        return status["problems"]


def break_part(patch, part):
    def fail(*_, **__):
        raise ZeroDivisionError

    target = pkgutil.resolve_name(f"pinfold.{part}")
    if not inspect.isclass(target):
        patch.setattr(f"pinfold.{part.replace(':', '.')}", fail)
        return
    for name, member in list(vars(target).items()):
        if inspect.isfunction(member) and not name.startswith("__"):
            patch.setattr(target, name, fail)


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setattr(confined_units, "BEFORE_ALLOCATING_SECONDS", 0.0)
    worker = Worker(tmp_path)
    worker.start()
    yield worker
    worker.outputs["host"].stop()
    worker.kill()


@pytest.mark.long(light=True)
@pytest.mark.parametrize("part", PARTS)
def test_pod_is_pinned_and_the_error_is_a_problem_until_it_ends(worker, monkeypatch, part):
    with monkeypatch.context() as patch:
        break_part(patch, part)
        problems = worker.run_pinned_pod("db")
    assert OTHER_PROBLEM in problems
    assert any("ZeroDivisionError" in problem and "pinfold gather" in problem for problem in problems)
    assert worker.run_pinned_pod("cache") == [OTHER_PROBLEM]


@pytest.mark.parametrize("lint", ["lint_manifest_metadata", "unknown_fields"])
def test_manifest_is_admitted_although_its_lint_fails(worker, monkeypatch, lint):
    break_part(monkeypatch, f"pods.formats.manifests:{lint}")
    worker.apply("db")
    status = worker.call("status")
    assert (status["ready"], list(worker.granted())) == (True, ["db"])
    assert "ZeroDivisionError" in str(status["problems"])


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("part", "name", "cpus"),
    [
        ("explain.rules.dry_run:lint_pod", "new", 1),
        ("explain.rules.dry_run:lint_pod", "db", 2),
        ("explain.rules.dry_run:advised", "new", 99),
        ("explain.rules.derivation:find_smaller_request", "new", 99),
        ("explain.rules.resize_remedies:RemedyFinder", "db", 2),
    ],
)
def test_preview_of_a_pin_has_its_verdict_although_advice_fails(worker, monkeypatch, part, name, cpus):
    (worker.folder / "manifests/db.yaml").write_text(pod_text("db", "1"))
    worker.call("look")
    break_part(monkeypatch, part)
    (preview,) = worker.call("explain", manifest=pod_text(name, str(cpus)))["pods"]
    assert preview["json"]["admitted"] == (cpus < 99)
    assert "ZeroDivisionError" in preview["text"]


@pytest.mark.long(light=True)
def test_irqs_are_isolated_while_the_scan_of_the_services_fails(worker, monkeypatch):
    break_part(monkeypatch, "enforcement.affinities:AffinityReader.read_cgroups")
    worker.sighup(enforcement={"hostIsolation": True})
    worker.run_pinned_pod("db")
    wait_until(lambda: worker.host.values()["24"] == "0-4,6-7")
    wait_until(lambda: "services are not isolated: internal error" in str(worker.call("status")["problems"]))


def test_agent_with_a_pin_is_not_ready_while_its_slice_cannot_be_checked(worker, monkeypatch):
    worker.apply("pin.db")
    break_part(monkeypatch, "enforcement.cgroups.pin_slices:WorkloadSlices.find")
    worker.call("look")
    assert "its slice cannot be checked" in str(worker.health.problems())


def test_error_in_the_decision_itself_fails_the_readiness_check(worker, monkeypatch):
    break_part(monkeypatch, "reconcile.steps.reconciliation:admit_pod")
    worker.apply("db")
    assert "decision: internal error: ZeroDivisionError" in str(worker.health.problems())
