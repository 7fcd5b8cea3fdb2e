"""Tests of the queue page: its summary, its list of problems, and bars that match their captions."""

import json
import re
from dataclasses import replace

import pytest

from pinfold.model.eviction import Eviction, SavedUnit
from pinfold.model.pod import ContainerStatus, PodCondition, PodStatus
from pinfold.model.state import ResizeState
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.activity import ActiveResize, Activity, capture_activity, find_activity
from pinfold.parts.queues.accounting.node_report import decode_report, encode_report
from pinfold.parts.queues.accounting.view import AccountantView
from pinfold.parts.queues.display.page import render_page
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.values import PodGroup, Queue
from tests.harness.html_outline import HOSTILE, Outline
from tests.parts.queues.accounting.accountants import (
    accountant,
    delta,
    objects,
    report_all_nodes,
    reported,
    resize,
    shown,
    view,
)
from tests.parts.queues.build import amounts, queue, share
from tests.parts.queues.pods import pod

GIB = 1 << 30


def page_outline(found: Accountant, now: float = 1) -> Outline:
    page = Outline(render_page(view(found, now)))
    assert not page.wrong
    assert not page.open
    return page


def with_queues(*queues: Queue) -> AccountantView:
    """Return a view of these queues in which every node has reported no pods."""
    return view(report_all_nodes(accountant(taken=objects(*queues)), cores=0))


def test_page_has_timestamp_and_no_external_resources() -> None:
    text = render_page(view(report_all_nodes(accountant())))
    assert not re.search(r'(src|href)="(https?:|//)', text)
    assert "<script" not in text
    assert "as of 1970-01-01 00:00:01 UTC" in Outline(text).text


# --- summary ---


def test_healthy_page_shows_no_problems() -> None:
    page = page_outline(report_all_nodes(accountant()))
    assert [a["class"] for tag, a in page.elements if "pill" in a.get("class", "")] == ["pill good"]
    assert "every node accounted for" in page.text
    assert "Total capacity: cpu 192 CPUs , memory 768 GiB , gpu 0 GPUs" in page.text
    assert "Queues: 3 Nodes: 3 Reservations: 0" in page.text
    assert "Problems" not in page.text
    assert "Pending resize reservations" not in page.text


@pytest.mark.parametrize(
    ("missing", "from_status", "said"),
    [
        ({"n2", "n1"}, False, "2 nodes have not reported"),
        (set(), True, "no node reports: allocations are from Queue.status"),
        (set(), False, "waiting for nodes"),
    ],
)
def test_summary_warns_about_missing_node_data(missing: set[str], from_status: bool, said: str) -> None:
    whole = view(report_all_nodes(accountant()))
    taken = replace(whole.capture, complete=False, missing=frozenset(missing))
    text = shown(replace(whole, capture=taken, from_status=from_status))
    assert said in text
    assert "every node accounted for" not in text
    assert [name for name in ("n1", "n2") if f"missing: node {name} has not reported" in text] == sorted(missing)


def test_stale_nodes_and_their_queues_are_marked() -> None:
    found = report_all_nodes(accountant())
    found.tick(10_000)
    text = page_outline(found, 10_000).text
    assert "3 stale nodes, still charged" in text
    assert re.search(r"stale: node n0 has not reported since \d\d:\d\d:\d\d UTC", text)
    assert text.count("partly stale") == 2  # leaf, and dept above it


# --- problems ---


def test_problems_are_listed_and_escaped() -> None:
    found = accountant(taken=objects(queue("<s>dept"), queue("lost", "<s>nowhere")))
    report_all_nodes(found)
    whole = view(found)
    page = Outline(render_page(replace(whole, capture=replace(whole.capture, status_differs={"<u>dept": 61.0}))))
    assert not page.wrong
    assert "uncharged: 3 pods in queue leaf, which does not exist" in page.text
    assert "rejected: queue lost:" in page.text
    assert "<s>nowhere" in page.text
    assert (
        "disagreement: Queue.status of <u>dept has differed from the accountant's sums since 00:01:01 UTC" in page.text
    )
    assert not {"s", "u"} & {tag for tag, _ in page.elements}


def test_pods_without_queue_and_pods_in_unknown_queue_are_counted_separately() -> None:
    found = report_all_nodes(accountant(taken=replace(objects(), pod_groups=())))
    assert "Pods in no queue: 3" in page_outline(found).text
    assert "Problems" not in page_outline(found).text


def test_page_highlights_exceeded_limit() -> None:
    page = page_outline(report_all_nodes(accountant(), cores=5))
    assert "1 limit or quota exceeded" in page.text
    assert "over: queue leaf: cpu allocated 15 CPUs, limit 10 CPUs" in page.text
    assert bars(page, "held over") == [("width", 100.0)]


@pytest.mark.parametrize(("count", "more"), [(50, ""), (53, "and 3 more: see JSON")])
def test_long_problem_list_is_truncated(count: int, more: str) -> None:
    whole = view(report_all_nodes(accountant()))
    taken = replace(whole.capture, missing=frozenset(f"n{number:02}" for number in range(count)))
    text = shown(replace(whole, capture=taken))
    assert text.count("missing: node") == 50
    assert ("more: see JSON" in text) is bool(more)
    assert more in text


# --- queue tree ---


def test_page_shows_placeholder_when_there_are_no_queues() -> None:
    whole = view(accountant())
    assert "No queues found." in shown(replace(whole, shares={}))


def test_queues_are_nested_with_two_levels_expanded() -> None:
    chain = [queue(f"q{depth}", f"q{depth - 1}" if depth else "") for depth in range(4)]
    page = Outline(render_page(with_queues(*chain)))
    assert not page.wrong
    folds = [("open" in a) for tag, a in page.elements if tag == "details"]
    assert folds == [True, True, False]  # the last one has nothing to expand
    assert [a["style"] for _, a in page.elements if a.get("class") == "name"] == [f"--depth:{n}" for n in range(4)]


def test_queues_appear_in_tree_order_with_names_and_priority() -> None:
    named = replace(queue("a", priority=7), display_name="Research")
    text = shown(with_queues(named, replace(queue("b"), display_name="b"), queue("c", "a")))
    assert re.findall(r"Research a 7 |\bb 100 |\bc 100 ", text) == ["Research a 7 ", "c 100 ", "b 100 "]


def bars(page: Outline, kind: str) -> list[tuple[str, float]]:
    """Return the CSS property and percentage of every bar element of this kind."""
    found = []
    for tag, attributes in page.elements:
        if tag == "i" and attributes.get("class") == kind and "style" in attributes:
            name, _, amount = attributes["style"].rpartition(":")
            found.append((name.rpartition(";")[2], float(amount.rstrip("%"))))
    return found


def one_queue(view_of_it: AccountantView, **values: float) -> AccountantView:
    """Return a view with one queue q that has these CPU amounts in millicores, in a cluster of 10 cores."""
    each = view_of_it.shares["q"]
    cpu = {name: amounts(cpu=values.get(name, 0)) for name in ("allocated", "non_preemptible", "fair")}
    return replace(view_of_it, shares={"q": share(each.queue, **cpu)}, total=amounts(cpu=10_000), violations=())


@pytest.mark.parametrize(
    ("bounds", "values", "expected"),
    [
        pytest.param(
            (4_000, 8_000),
            {"allocated": 2_000, "non_preemptible": 1_000, "fair": 6_000},
            {"held": 25, "fixed": 12.5, "mark quota": 50, "mark fair": 75, "mark limit": 100},
            id="a bar ends at the limit",
        ),
        pytest.param(
            (4_000, 8_000),
            {"allocated": 16_000},
            {"held": 100, "mark quota": 25, "mark limit": 50},
            id="or at the allocation above the limit",
        ),
        pytest.param(
            (-1, -1), {"allocated": 4_000}, {"held": 40}, id="no limit: a bar ends at the capacity"
        ),
        pytest.param((-1, -1), {"allocated": 9_000}, {"held": 90}, id="also if it is nearly full"),
        pytest.param((-1, -1), {"allocated": 12_000}, {"held": 100}, id="or at the allocation above total capacity"),
        pytest.param((0, 0), {"allocated": 1_000}, {"held": 100, "mark limit": 0}, id="zero limit is marked"),
    ],
)  # fmt: skip
def test_bar_draws_allocation_quota_and_limit_on_same_scale(
    bounds: tuple[float, float], values: dict[str, float], expected: dict[str, float]
) -> None:
    page = Outline(render_page(one_queue(with_queues(queue("q", cpu=bounds)), **values)))
    kinds = ("held", "held over", "fixed", "reserved", "mark quota", "mark fair", "mark limit")
    assert {kind: found[0][1] for kind in kinds if (found := bars(page, kind))} == expected


def test_bar_shows_reserved_segment_next_to_allocated_segment() -> None:
    found = report_all_nodes(accountant(ledger=True))
    resize(found, "u0", 2, 4)
    page = page_outline(found)
    leaf = [a["style"] for _, a in page.elements if a.get("class") == "reserved" and "style" in a][-1]
    assert leaf == "left:60%;width:20%"  # 6 of 10 cores allocated, 2 more reserved


def test_bar_caption_shows_queue_amounts() -> None:
    whole = with_queues(queue("q", cpu=(4_500, -1)))
    page = Outline(render_page(one_queue(whole, allocated=250, fair=6_000)))
    assert "cpu 0.25 · quota 4.5 · fair share 6 · limit ∞" in page.text
    labels = [a["aria-label"] for _, a in page.elements if a.get("class") == "bar"]
    assert labels == ["0.25 · quota 4.5 · fair share 6 · limit ∞"]


@pytest.mark.parametrize(
    ("queues", "columns"),
    [
        pytest.param([queue("q")], ["cpu"], id="nothing is used: one column without bars"),
        pytest.param([queue("q", gpu=(2, 4))], ["gpu"], id="quota counts as use"),
        pytest.param([queue("q", memory=GIB), queue("r", gpu=(0, 1))], ["memory", "gpu"], id="use by any queue counts"),
    ],
)
def test_unused_resources_have_no_column(queues: list[Queue], columns: list[str]) -> None:
    empty = with_queues(*queues)
    bare = {name: share(each.queue) for name, each in empty.shares.items()}
    page = Outline(render_page(replace(empty, shares=bare, total=amounts())))
    head = page.text[page.text.index("queue, priority") + len("queue, priority") :].split()
    assert [word.rstrip(",") for word in head if word.rstrip(",") in ("cpu", "memory", "gpu")][
        : len(columns)
    ] == columns
    assert [a["style"] for tag, a in page.elements if tag == "section" and "style" in a] == [
        f"--columns:{len(columns)}"
    ]


def test_queue_without_allocation_or_bounds_has_empty_bar() -> None:
    empty = with_queues(queue("q", cpu=(0, -1)))
    page = Outline(render_page(replace(empty, shares={"q": share(empty.shares["q"].queue)}, total=amounts())))
    assert [a["class"] for _, a in page.elements if a.get("class", "").startswith("bar")] == ["bar none"]


# --- pending jobs and resizes ---


def activity_text(found: Accountant) -> str:
    page = Outline(render_page(view(found), find_activity(capture_activity(found))))
    assert not page.wrong
    return page.text


def test_pending_jobs_are_listed_with_their_queue_and_request() -> None:
    found = accountant()
    running = replace(pod({"cpu": "2"}), uid="r", name="r", node_name="n0")
    waiting = replace(pod({"cpu": "3"}), uid="w", name="w", node_name="", status=PodStatus(phase="Pending"))
    found.take_objects(objects(), 1, {"r": running})
    assert "Pending jobs (0)" in activity_text(found)
    found.take_objects(objects(), 1, {"r": running, "w": waiting})
    text = activity_text(found)
    assert "Pending jobs (1)" in text
    assert "prod/pg leaf 1 of 2 3 CPUs" in text


@pytest.mark.parametrize(
    ("actual", "change"),
    [
        ({"cpu": "2"}, "2 CPUs → 5 CPUs "),
        ({"cpu": "5", "memory": "6100Mi"}, "6.0 GiB → 0 B "),
        ({"cpu": "5"}, "same totals "),
        ({"cpu": "-1"}, ""),
    ],
)
def test_reported_resize_shows_its_old_and_new_size(actual: dict[str, str], change: str) -> None:
    found = report_all_nodes(accountant())
    document = json.loads(encode_report(delta("n0", 1, 2, u0=reported(5, "db")._replace(resize=ResizeState.DEFERRED))))
    document["pods"]["u0"] |= {"actual": actual, "requested": {"cpu": "5"}}
    found.take_report(decode_report(json.dumps(document).encode()), 1)
    assert f"prod/db leaf n0 deferred {change}5 CPUs" in activity_text(found)


def test_resize_on_node_without_agent_shows_the_size_in_its_status() -> None:
    found, wanted = accountant(), pod({"cpu": "6"})
    running = ContainerStatus(wanted.containers[0].name, resources=pod({"cpu": "2"}).containers[0].resources)
    conditions = (PodCondition("PodResizePending", "True", "Deferred"),)
    status = PodStatus(phase="Running", conditions=conditions, container_statuses=(running,))
    found.take_objects(objects(), 1, {"r": replace(wanted, uid="r", name="r", node_name="n0", status=status)})
    assert "prod/r leaf n0 deferred 2 CPUs → 6 CPUs 6 CPUs" in activity_text(found)


def test_resize_that_a_node_reports_is_listed_until_it_completes() -> None:
    found = report_all_nodes(accountant())
    deferred = delta("n0", 1, 2, u0=reported(5, "<b>db")._replace(resize=ResizeState.DEFERRED))
    found.take_report(decode_report(encode_report(deferred)), 1)
    assert "prod/<b>db leaf n0 deferred 5 CPUs" in activity_text(found)
    found.take_report(delta("n0", 2, 3, u0=reported(5, "<b>db")), 1)
    assert "Resizes in progress (0)" in activity_text(found)


@pytest.mark.parametrize(
    ("kind", "reason", "state"),
    [
        ("PodResizePending", "Deferred", "deferred"),
        ("PodResizePending", "Infeasible", "infeasible"),
        ("PodResizeInProgress", "", "in-progress"),
        ("PodResizeInProgress", "Error", "error"),
    ],
)
def test_resize_on_node_without_agent_is_listed_from_pod_conditions(kind: str, reason: str, state: str) -> None:
    found = accountant()
    status = PodStatus(phase="Running", conditions=(PodCondition(type=kind, status="True", reason=reason),))
    found.take_objects(
        objects(), 1, {"r": replace(pod({"cpu": "2"}), uid="r", name="r", node_name="n0", status=status)}
    )
    assert f"prod/r leaf n0 {state}" in activity_text(found)


# --- reservations ---


def test_reservations_are_listed_with_remaining_amount_and_expiry() -> None:
    found = report_all_nodes(accountant(ledger=True))
    resize(found, "u0", 2, 4)
    text = page_outline(found).text
    assert "Pending resize reservations (1)" in text
    assert re.search(r"prod/u0 leaf 2 CPUs 0 B \d\d:\d\d:\d\d UTC", text)
    assert "Reservations: 1" in text


def view_of_shards(own: str, other: str) -> AccountantView:
    """Return the view of the first of two shards with these names."""
    shards = [
        {"apiVersion": "kai.scheduler/v1", "kind": "SchedulingShard", "metadata": {"name": name}, "spec": spec}
        for name, spec in ((own, {}), (other, {"partitionLabelValue": "a100"}))
    ]
    found = Accountant(AccountantOptions(), 0.0)
    found.take_objects(decode_objects(shards), 0.0)
    return view(found, 0.0)


def test_shard_page_links_to_other_shards() -> None:
    page = render_page(view_of_shards("default", "a100"))
    assert "Shard: <b>default</b>" in page
    assert '<a href="?shard=a100">a100</a>' in page
    assert 'href="v1/queues?shard=default"' in page


# --- escaping ---


def render_every_section(text: str) -> str:
    """Render a page that has every section, with this text in each name and message."""
    leaf = replace(queue(text, f"dept{text}", cpu=(4_000, 10_000)), display_name=f"shown{text}")
    taken = objects(queue(f"dept{text}"), leaf, queue("lost", f"nowhere{text}"))
    found = report_all_nodes(accountant(ledger=True, taken=replace(taken, pod_groups=(PodGroup("prod", "pg", text),))))
    resize(found, text, 2, 4)
    whole = view(found)
    whole = replace(whole, capture=replace(whole.capture, missing=frozenset([text]), status_differs={text: 1.0}))
    names = dict.fromkeys(("pod", "queue", "uid", "reclaimer", "reclaimer_queue", "rule", "message", "inputs"), text)
    activity = Activity(
        (Job(text, text, True, amounts(cpu=1), hindrance=text),),
        (ActiveResize(text, text, text, ResizeState.DEFERRED, amounts(cpu=2), CPUMemory(1, 1), CPUMemory(2, 2)),),
        (Eviction(**names, admitted_seconds=0, decided_seconds=0, units=(SavedUnit(text),)),),
    )
    return render_page(whole, activity, text)


def test_no_name_or_message_adds_an_element_or_attribute() -> None:
    page = render_every_section(HOSTILE)
    hostile, calm = Outline(page), Outline(render_every_section("x"))
    assert (hostile.shape, hostile.wrong, hostile.open) == (calm.shape, [], [])
    assert [name for name, _ in calm.shape].count("table") == 4, "the page has every table"
    assert page.replace("\n", "").isprintable()


def test_name_of_a_shard_stays_one_value_in_its_links() -> None:
    page = Outline(render_page(view_of_shards('a&"><i>', "b#c+d")))
    links = [each["href"] for _, each in page.elements if "shard=" in each.get("href", "")]
    assert links == ["?shard=b%23c%2Bd", "v1/queues?shard=a%26%22%3E%3Ci%3E"]
    assert 'Shard: a&"><i> (others: b#c+d )' in page.text
