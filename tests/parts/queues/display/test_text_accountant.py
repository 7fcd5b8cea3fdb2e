"""Tests of the accountant's text output, which matches the output for files and adds node problems."""

from pinfold.parts.queues.display.text import accountant_lines, status_lines
from tests.parts.queues.accounting.accountants import accountant, delta, full, report_all_nodes, reported, resize, view


def test_status_of_healthy_accountant_matches_status_computed_from_files() -> None:
    found = view(report_all_nodes(accountant()))
    assert list(accountant_lines(found)) == list(status_lines(found.snapshot, ()))


def test_missing_and_stale_nodes_are_listed() -> None:
    found = accountant()
    found.take_report(full("n0", 1, u0=reported(2, "p0")), 0)
    lines = list(accountant_lines(view(found)))
    assert "missing: node n1 has not reported" in lines
    assert lines[-1].startswith("incomplete: accounting data may be missing for some nodes")
    report_all_nodes(found)
    found.tick(500)
    lines = list(accountant_lines(view(found, 500)))
    assert "stale: node n0 has not reported since 00:00:00 UTC; its pods still count against their queues" in lines
    assert not any(line.startswith(("missing", "incomplete")) for line in lines)


def test_exceeded_bounds_and_pods_without_queue_are_listed() -> None:
    found = report_all_nodes(accountant(), cores=5)
    found.take_report(delta("n0", 1, 2, u9=reported(1, "p9", group="")), 1)
    lines = list(accountant_lines(view(found)))
    assert "over: queue leaf: cpu allocated 15 CPUs, limit 10 CPUs" in lines
    assert "uncharged: 1 pod in no queue" in lines


def test_reserved_growth_is_shown_for_queue_and_its_ancestors() -> None:
    found = report_all_nodes(accountant(ledger=True))
    resize(found, "u0", 2, 4)
    lines = [" ".join(line.split()) for line in accountant_lines(view(found))]
    for name in ("dept", "leaf"):
        [row] = [line for line in lines if line.startswith(f"{name} ")]
        assert " 6 CPUs 6 CPUs 2 CPUs 6 CPUs " in row, "allocated, not preemptible, reserved, requested"
