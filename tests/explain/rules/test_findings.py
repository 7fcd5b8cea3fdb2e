"""Each finding reaches the status, the page, `doctor`, `explain`, the node service and the pod's annotation."""

import json
from dataclasses import replace

import click
import pytest

from pinfold.commands.status import format_pod_table
from pinfold.enforcement.rules.verification import APPLIED, ContainerVerdict, EnforcementStatus, NodeVerification
from pinfold.explain.rules.findings import FindingKind, Severity
from pinfold.model.state import PodProblem, PodRecord
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.status.display.page.status_page import PageContent, render_body
from pinfold.status.node_service import NodeFeed
from pinfold.tools.doctor.node_requirements import check_container_enforcement, check_pods
from pinfold.tools.support_bundle.redaction import Redaction
from tests.harness.html_outline import Outline
from tests.status.views import empty_view, exclusive, released, shared, with_pods

DB = exclusive("db", 2)


def verified(outcome=EnforcementStatus.APPLIED, reason=""):
    return NodeVerification({"db": {"main": ContainerVerdict(outcome, reason) if reason else APPLIED}})


def with_record(view, **changes):
    return replace(view, state=replace(view.state, pods={"db": replace(view.state.pods["db"], **changes)}))


def running_db():
    return replace(with_record(with_pods(empty_view(), DB), source="kubelet"), verification=verified())


def without_memory(view):
    grants = replace(view.state.grants, memory=empty_view().state.grants.memory)
    return replace(view, state=replace(view.state, grants=grants))


CAUSES = {
    FindingKind.NOT_APPLIED: lambda view: replace(view, verification=verified(EnforcementStatus.NOT_APPLIED, "drift")),
    FindingKind.UNVERIFIED: lambda view: replace(view, verification=verified(EnforcementStatus.UNKNOWN, "gVisor")),
    FindingKind.DEGRADED: lambda view: replace(view, widened={"db": PodProblem("MemoryNotConfined", "a neighbor")}),
    FindingKind.MISALIGNED: lambda view: replace(view, misaligned={"db": PodProblem("DevicesElsewhere", "a far GPU")}),
    FindingKind.STARTED_UNPINNED: lambda view: replace(view, late_starts={"db": ("main",)}),
    FindingKind.MEMORY_NOT_PINNED: without_memory,
    FindingKind.UNMET_PREFERENCES: lambda view: with_record(
        view, pod=replace(view.state.pods["db"].pod, annotations={"pinfold.dev/cpu-preferences": "one-thread-per-core"})
    ),
    FindingKind.SUSPENDED: released,
}


@pytest.mark.parametrize("kind", CAUSES, ids=lambda kind: kind.key)
def test_finding_appears_in_every_output_and_disappears_again(kind):
    feed, builder = NodeFeed("n1"), StatusBuilder(in_pod=False)

    def read_outputs(view):
        status = view.status()
        feed.set_view(view)
        annotation = builder.build_annotations(view.external_state, view.managers, view, {}).pods["db"]
        return {
            "status": click.unstyle("\n".join(format_pod_table(status))),
            "page": Outline(render_body(PageContent(status, None, {}, {}))).text,
            "doctor": "\n".join(each.text for each in (*check_container_enforcement(status), *check_pods(status))),
            "explain": view.explain(DB).text,
            "node service": "\n".join(each.message for each in feed.full_state().pods[0].findings),
            "annotation": json.loads(annotation)["reason"],
        }

    well = running_db()
    before, ill = read_outputs(well), CAUSES[kind](well)
    (finding,) = ill.status()["pods"][0]["findings"]
    assert (finding["kind"], finding["severity"] != Severity.NOTE) == (kind.key, True)
    assert [name for name, text in read_outputs(ill).items() if finding["message"] not in text] == []
    assert read_outputs(well) == before


def test_release_marks_only_the_pods_that_a_resume_would_pin():
    status = released(with_pods(empty_view(), DB, shared("web"))).status()
    assert [bool(pod["notPinned"]) for pod in status["pods"]] == [True, False]


def test_support_archive_has_no_names_or_cgroup_paths_in_findings():
    view = replace(running_db(), verification=verified(EnforcementStatus.NOT_APPLIED, "its tasks are in /secret.slice"))
    (pod,) = Redaction(b"key").status(replace(view, late_starts={"db": ("main",)}).status())["pods"]
    assert [each["kind"] for each in pod["findings"]] == ["notApplied", "startedUnpinned"]
    assert [word for word in ("secret", "main") if word in json.dumps(pod["findings"])] == []


def list_cpu_amounts(explanation):
    return [(node["free"], node["held"]) for node in explanation.encoded["resources"][0]["nodes"]]


def test_explanation_of_an_admitted_pod_has_the_free_cpus_of_the_status_in_every_mode():
    view = with_pods(empty_view(), DB)
    assert list_cpu_amounts(replace(view, paused=True).explain(DB)) == [(5, {"default/db": 2}), (8, {})]
    assert list_cpu_amounts(released(view).explain(DB)) == [(7, {}), (8, {})]


def test_explanation_of_an_unplaced_pod_on_a_released_node_names_the_pods_that_a_resume_would_leave_in_its_way():
    late = exclusive("late", 8)
    view = with_pods(empty_view(), DB, exclusive("big", 8))
    record = PodRecord(late, source="kubelet", unplaced=PodProblem("TopologyAffinityError", "it did not fit"))
    view = replace(view, state=replace(view.state, pods={**view.state.pods, "late": record}))
    assert released(view).explain(late).encoded["podsInTheWay"] == ["default/big"]
