"""Tests for the text of `pinfold explain`."""

from pinfold.explain.display.explanation import explain
from pinfold.model.pod import Pod
from pinfold.status.node_view import NodeView
from tests.harness.nodes import named, node
from tests.harness.pods import app
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.status.views import empty_view, exclusive, with_pods


def explanation_lines(view: NodeView, pod: Pod) -> list[str]:
    return [
        line.strip() for line in explain(snapshot_of(view.managers, view.capacity, view.state), pod).text.splitlines()
    ]


def test_lint_note_prefix_is_not_duplicated() -> None:
    lines = explanation_lines(empty_view(), named("web", app("cpu=2 memory=1Gi")))
    notes = [line for line in lines if line.startswith("note: ")]
    assert notes
    assert not any(line.startswith("note: note:") for line in notes)


def test_lint_warning_has_no_note_prefix() -> None:
    size = "cpu=1500m memory=1Gi"
    lines = explanation_lines(empty_view(), named("web", app(size, size)))
    assert any(line.startswith("warning: ") for line in lines)
    assert not any(line.startswith("note: warning:") for line in lines)


def test_burstable_pod_is_reported_as_requesting_no_exclusive_cpus() -> None:
    assert "cpu: no exclusive allocation requested" in explanation_lines(empty_view(), named("web", app("cpu=10")))


def test_message_uses_singular_for_one_cpu() -> None:
    assert "cpu: requests 1 exclusive CPU" in explanation_lines(empty_view(), exclusive("db", 1))


def test_rejection_message_counts_only_assignable_cpus() -> None:
    view = with_pods(empty_view(), exclusive("a", 4), exclusive("b", 5))
    lines = explanation_lines(view, exclusive("late", 5))
    assert lines[0] == "pod default/late  Guaranteed, rejected"
    assert "NUMA 0: 3 of 7 assignable CPUs free; allocated to default/a (4 CPUs)" in lines
    assert "NUMA 1: 3 of 8 assignable CPUs free; allocated to default/b (5 CPUs)" in lines
    # The message and the table must agree on each NUMA node.
    (message,) = (line for line in lines if line.startswith("TopologyAffinityError"))
    assert message.endswith("(free: 3 on NUMA 0, 3 on NUMA 1)")


def test_running_pod_is_reported_as_already_admitted() -> None:
    pod = exclusive("db", 2)
    assert "rule: already admitted; its allocation is unchanged" in explanation_lines(with_pods(empty_view(), pod), pod)


def test_preferred_topology_hints_are_listed_first() -> None:
    lines = explanation_lines(empty_view(), exclusive("db", 2))
    assert "cpu hints: NUMA 0 (preferred), NUMA 1 (preferred), NUMA 0,1 (not preferred)" in lines


def test_topology_hints_are_summarized_when_there_are_many_numa_nodes() -> None:
    view = empty_view(node(regular(32, sockets=2, numa=8), topology_policy="restricted"))
    assert "cpu hints: subsets of NUMA 0,1,2,3,4,5,6,7 (preferred size: 1 node)" in explanation_lines(
        view, exclusive("db", 2)
    )
