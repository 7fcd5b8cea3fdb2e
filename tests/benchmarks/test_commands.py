"""The benchmark of the commands runs, takes turns, and notices different results. Timings are not asserted on."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.commands.__main__ import main
from benchmarks.commands.sides import Side
from benchmarks.commands.summary import format_summary
from benchmarks.commands.timing import Plan, Sample, Work
from benchmarks.harness.problems import WrongResultError
from tests.e2e import packages

SIDES = [Side("new", Path(), {}), Side("old", Path(), {})]


@pytest.mark.long
def test_selected_work_is_measured_on_a_real_agent_and_accountant() -> None:
    only = "first `status`|reclaim` of a node|`ListQueues`|completion of a command"
    result = CliRunner().invoke(main, ["--quick", "--no-previous", "--only", only], catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    assert [line.split(" | ")[0] for line in result.stdout.splitlines()[2:]] == [
        "| `pinfold --help`",
        "| Completion of a command",
        "| The agent's CPU time for the first `status`",
        "| The agent's CPU time for the first `status`, on Kubernetes",
        "| `queues reclaim` of a node",
        "| The accountant's `ListQueues`",
    ]


@pytest.mark.real
def test_plugin_is_measured_on_a_job_and_beside_kubectl_get_on_a_real_api_server(monkeypatch) -> None:
    packages.etcd()
    monkeypatch.setenv("PATH", str(packages.kubernetes()), prepend=":")
    options = ["--quick", "--no-previous", "--api-server", "--only", "wait -l|kube-apiserver"]
    result = CliRunner().invoke(main, options, catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    assert [line.split(" | ")[0] for line in result.stdout.splitlines()[2:]] == [
        "| `kubectl pinfold wait -l`",
        "| `kubectl pinfold pods -A -o wide`, on kube-apiserver",
        "| `kubectl get pods -A -o wide`, on kube-apiserver",
    ]


def test_sides_take_turns_at_going_first() -> None:
    order = []

    def sample(side: Side) -> Sample:
        order.append(side.version)
        return Sample(1.0)

    list(Plan().measure(SIDES, [Work("work", "", sample)]))
    assert order[:4] == ["new", "old", "old", "new"]


def test_only_a_slow_side_has_a_single_sample() -> None:
    work = Work("work", "", lambda side: Sample(45_000.0 if side.version == "old" else 12_000.0), share=0.25)
    (result,) = Plan().measure(SIDES, [work])
    assert result.row.reference.figure.count == 1
    assert result.row.measured.count >= 2
    assert result.row.met is False


def test_different_outputs_are_a_wrong_result() -> None:
    with pytest.raises(WrongResultError, match="reclaim, 6 nodes: the outputs differ"):
        list(Plan().measure(SIDES, [Work("reclaim", "6 nodes", lambda side: Sample(1.0, side.version))]))


def test_summary_has_the_largest_size_and_no_figure_of_the_previous_release() -> None:
    works = [
        Work("main", "small", lambda side: Sample(1.0)),
        Work("main", "large", lambda side: Sample(3.0 if side.version == "new" else 5.0)),
        Work("minor", "large", lambda side: Sample(1.0), is_minor=True),
    ]
    assert format_summary(list(Plan().measure(SIDES, works))).splitlines()[2:] == ["| Main | large | 3 ms |"]
