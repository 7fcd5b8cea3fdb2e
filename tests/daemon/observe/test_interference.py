"""Interference measurements on exclusive CPUs, and how the status, the metrics and the status page show them."""

import shutil

import click
import pytest

from pinfold.commands.status import filter_status, format_node_status
from pinfold.explain.cpu_activity import read_cpu_times
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.status.page_routes import StatusPage
from pinfold.support.servers.routes import Request
from pinfold.tools.support_bundle.redaction import Redaction
from pinfold.topology.sysfs.reader import read_topology
from tests.daemon.metered_node import MeteredNode, metered
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.state_managers import T8
from tests.policies.nodes import managers

LABELS = '{cpus="1-2",level="container",pod_namespace="default",pod_name="db",container_name="main"}'
UNKNOWN = ("unknown", None, None, None)


@pytest.fixture
def node(tmp_path):
    with metered(tmp_path) as node:
        yield node


def interference_metrics(node, **options):
    lines = (line.rsplit(" ", 1) for line in node.metrics(**options).splitlines() if line.startswith("pinfold_interf"))
    return {name.removeprefix("pinfold_interference_"): float(value) for name, value in lines}


def render_status_text(node, **options):
    return click.unstyle("\n".join(format_node_status(node.call("status"), **options)))


def test_interference_is_unknown_after_only_one_sample(node):
    assert node.shares() == UNKNOWN
    assert interference_metrics(node) == {
        'owners{state="quiet"}': 0,
        'owners{state="disturbed"}': 0,
        'owners{state="unknown"}': 1,
    }


def test_contention_within_a_container_is_not_reported_as_interference(node):
    node.elapse(own=20.0)  # `some` of cpu.pressure is 100 %
    assert node.shares() == ("quiet", 0.0, 0.0, 0.0)


def test_delay_of_the_agent_before_a_sample_is_not_reported_as_interference(node, monkeypatch):
    """The first sample imports the reader before it can read the counters."""

    def read_late(root, *, virtual):
        node.advance()
        return read_cpu_times(root, virtual=virtual)

    with monkeypatch.context() as patch:
        patch.setattr("pinfold.daemon.observe.interference.read_cpu_times", read_late)
        node.elapse()
    node.elapse()
    assert (node.shares(), node.reading()["windowSeconds"]) == (("quiet", 0.0, 0.0, 0.0), 30.0)


def test_shared_container_is_not_measured(node):
    node.elapse()
    assert list(node.readings()) == [("db", "main")]
    assert filter_status(node.call("status"), ["web"])["interference"] == []


def test_redacted_status_contains_no_pod_names(node):
    (reading,) = Redaction(b"salt").status(node.call("status"))["interference"]
    assert not {"db", "main"} & set(reading.values())


def test_reports_lost_time_steal_time_and_usage_by_other_tasks(node):
    node.elapse(own=14.0, others=5.6, full=2.5, steal=0.4)
    assert node.shares() == ("disturbed", 0.25, 0.28, 0.02)
    found = interference_metrics(node)
    totals = [found[f"{name}_seconds_total{LABELS}"] for name in ("lost", "others", "steal")]
    assert totals == pytest.approx([2.5, 5.6, 0.4])
    assert found[f"disturbed{LABELS}"] == found['owners{state="disturbed"}'] == 1
    assert "  lost 25%\n" in render_status_text(node)
    assert "default/db disturbed: `pinfold explain default/db` shows the cause" in render_status_text(node)
    assert ["25%", "28%", "2%"] in [line.split()[-3:] for line in render_status_text(node, wide=True).splitlines()]


@pytest.mark.parametrize(("seconds", "shown"), [({"others": 4.0}, "others 20%"), ({"steal": 2.0}, "steal 10%")])
def test_interference_is_reported_for_idle_container(node, seconds, shown):
    node.elapse(**seconds)
    assert shown in render_status_text(node)


def test_metrics_can_omit_the_names_of_pods(node):
    node.elapse()
    assert 'disturbed{cpus="1-2",level="container"}' in interference_metrics(node, pod_names=False)
    assert "db" not in "".join(interference_metrics(node, pod_names=False))


def test_interference_level_resets_after_a_quiet_minute(node):
    node.elapse(own=10.0, others=10.0, full=5.0)
    levels = []
    for _ in range(6):
        node.elapse(own=20.0)
        levels.append(node.reading()["level"])
    assert levels == ["disturbed"] * 5 + ["quiet"]
    assert interference_metrics(node)[f"lost_seconds_total{LABELS}"] == pytest.approx(5.0)


def test_sampling_does_not_publish_node_view_or_affect_readiness(node):
    before, pods = node.views.read(), node.call("status")["pods"]
    for others in (2.0, 10.0, 6.0):
        node.elapse(own=10.0, others=others, full=others / 2)
    assert node.views.read() == before
    status = node.call("status")
    assert status["pods"] == pods
    assert (node.reading()["level"], status["ready"], status["problems"]) == ("disturbed", True, [])


def test_only_lost_time_is_unknown_when_psi_is_unavailable(node):
    node.has_psi = False
    node.elapse(own=10.0, others=10.0)
    assert node.shares() == ("disturbed", None, 0.5, 0.0)
    assert "PSI" in node.reading()["reason"]
    assert f"lost_seconds_total{LABELS}" not in interference_metrics(node)


def test_cpu_throttling_is_not_counted_as_lost_time(node):
    node.elapse(own=10.0, full=5.0, throttled=50)
    assert node.shares() == ("quiet", None, 0.0, 0.0)
    assert "throttled" in node.reading()["reason"]


def test_pod_level_throttling_is_not_counted_as_lost_time(tmp_path):
    with metered(tmp_path, strict_pod_quota=True) as node:
        node.elapse(own=10.0, others=1.0, full=5.0, pod_throttled=50)
        assert node.shares() == ("quiet", None, 0.05, 0.0)


def test_lost_time_is_zero_if_no_other_task_used_the_cpus(node):
    node.elapse(own=10.0, full=5.0)  # the workload has set a quota on a cgroup of its own
    assert node.shares() == ("quiet", 0.0, 0.0, 0.0)


@pytest.mark.parametrize("name", ["proc/stat", "cpu.stat"])
def test_missing_counter_file_gives_unknown_measurement(node, name):
    node.elapse()
    (node.folder / name if name == "proc/stat" else node.kernel.root / node.group / name).unlink()
    node.now += 10
    node.call("look")
    assert (node.reading()["level"], node.reading()["others"]) == ("unknown", None)
    assert node.call("status")["ready"]


def test_offline_cpu_is_not_counted_as_busy(node):
    node.online.remove(2)
    node.elapse()
    assert (node.reading()["level"], node.reading()["others"]) == ("unknown", None)


def test_counter_reset_restarts_the_measurement(node):
    node.elapse(own=10.0, others=10.0, full=5.0)
    node.counters["own"] = node.counters["full"] = 0
    node.elapse(own=1.0)
    assert node.shares() == UNKNOWN
    node.elapse(own=1.0)
    assert node.shares() == ("quiet", 0.0, 0.0, 0.0)


def test_recreated_cgroup_restarts_the_measurement(node):
    node.elapse(own=8.0)
    directory = node.kernel.root / node.group
    shutil.copytree(directory.rename(node.folder / "old"), directory)
    node.counters["own"] = 0
    node.elapse(own=20.0)  # 12 s more than its predecessor, which would leave 8 s to others
    assert node.shares() == UNKNOWN


def test_a_changed_cpuset_restarts_the_measurement(node):
    node.elapse(own=20.0)
    node.hierarchy.write(node.group, Settings(CPUSet.parse("0-7")))
    node.elapse(own=20.0)
    assert (node.shares(), node.reading()["reason"]) == (UNKNOWN, "the cpuset has just changed")
    node.elapse(own=20.0)
    node.elapse(own=20.0)
    assert node.shares() == ("quiet", 0.0, 0.0, 0.0)


def test_admitting_another_pod_does_not_restart_the_measurement(node):
    node.elapse()
    node.run_pod("cache", main="1")
    node.elapse()
    assert node.reading()["windowSeconds"] == 20


def test_interference_is_not_measured_after_release_command(node):
    node.elapse()
    node.call("release", apply=True)
    assert node.readings() == {}
    assert set(interference_metrics(node).values()) == {0}
    assert node.call("interference", pod="default/db")["owners"] == []


def test_pod_level_allocation_is_measured_per_pod_and_per_container(tmp_path):
    node = MeteredNode(tmp_path)
    node.pods.pop("web")
    spec = node.pods["db"]["spec"]
    for part, cpu in ((spec, "2"), (spec["containers"][0], "1")):
        part["resources"] = {key: {"cpu": cpu, "memory": "64Mi"} for key in ("requests", "limits")}
    with metered(tmp_path, node, managers(T8, scope="pod", topology_policy="best-effort")):
        node.elapse(own=10.0, others=10.0, full=5.0)
        found = {key: (each["cpus"], each["others"]) for key, each in node.readings().items()}
        assert found == {("db", ""): ("1-2", 0.5), ("db", "main"): ("1", 0.0)}
        assert interference_metrics(node, pod_names=False)['disturbed{cpus="1-2",level="pod"}'] == 1


@pytest.mark.long(light=True)
def test_status_page_highlights_cpus_with_interference(node):
    live = StatusPage(node.views, "n1", lambda: read_topology(TWO_SOCKETS), node.daemon.interference).routes()["/live"]

    def poll(seen=""):
        return live(Request("/live", {"seen": seen}))

    assert poll().body.count('<path class="doubt"') == 2
    node.elapse(own=20.0)
    quiet = poll()
    assert "<path class=" not in quiet.body
    node.elapse(own=19.9, others=0.1)
    assert poll(quiet.headers["X-Pinfold-Tag"]).status == 204
    node.elapse(own=5.0, others=15.0, full=7.5)
    disturbed = poll(quiet.headers["X-Pinfold-Tag"]).body
    assert disturbed.count('<path class="alarm"') == 2
    assert "container main on CPUs 1-2: disturbed in the last 30 s: lost 25%, others 25%, steal 0%" in disturbed


@pytest.mark.long(light=True)
def test_interference_is_unknown_on_a_simulated_machine(tmp_path):
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        (reading,) = agent.until_pod("db")["interference"]
    assert (reading["level"], reading["lost"], reading["reason"]) == ("unknown", None, "the machine is simulated")
