"""The room that the scheduler extender keeps for pending pods, and what that costs other pods. Nodes have 3 + 4 CPUs."""

import pytest

from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.parts.scheduler.rules.pending import decode_selected_node
from pinfold.parts.scheduler.rules.placement import (
    BINDING_VOLUMES,
    HIGHER_PRIORITY,
    NO_REPORT,
    PRIORITY_SECONDS,
    UNREPORTED_SECONDS,
    VOLUME_SECONDS,
)
from tests.occupancy.cluster.agents import NOW, Worker, agent_pod
from tests.parts.scheduler.rules.pool import VOLUME, Pool, build_pod, pending


def requiring(*terms):
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": list(terms)}}}


def test_room_is_kept_on_every_passed_node_until_a_claim_names_one():
    pool, first = Pool(a=[], b=[]), pending("first", 4, **VOLUME)
    pool.filter(first)
    assert pool.filter(pending("small", 3)) == {"a": "", "b": ""}
    assert pool.filter(pending("second", 4)) == {"a": BINDING_VOLUMES, "b": BINDING_VOLUMES}
    pool.placement.confirm_choice(first, "a", NOW)
    assert pool.woken() == ["second"]
    assert pool.filter(pending("second", 4)) == {"a": BINDING_VOLUMES, "b": ""}
    assert (pool.placement.check(first, "a").reason, pool.placement.unconfirmed_pods) == ("", [])


def test_pods_with_volumes_must_fit_whichever_is_bound_first():
    """With 3 + 2 free CPUs, a pod of 2 takes the NUMA node that a pod of 3 needs if it arrives first."""
    pool = Pool(a=[3, 2])
    pool.end("a", "a0")
    pool.filter(pending("small", 2, **VOLUME))
    assert pool.filter(pending("large", 3, **VOLUME)) == {"a": BINDING_VOLUMES}
    assert pool.filter(pending("large", 3)) == {"a": ""}  # it is bound at once


def test_equal_replicas_with_volumes_fill_a_node_together():
    pool = Pool(a=[])
    assert [pool.filter(pending(f"db-{n}", 1, **VOLUME))["a"] for n in range(8)] == [""] * 7 + [BINDING_VOLUMES]


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(lambda pool, pod: pool.placement.assume_binding(pod, "b", NOW), id="bound elsewhere"),
        pytest.param(lambda pool, pod: pool.filter(pod, ["b"]), id="scheduled again"),
        pytest.param(lambda pool, pod: pool.show(build_pod("db", 4), "", is_deleted=True), id="deleted"),
        pytest.param(lambda pool, pod: pool.placement.remove_pod(pod.uid, NOW), id="missing from a list"),
        pytest.param(lambda pool, pod: pool.placement.expire(NOW + UNREPORTED_SECONDS + 1), id="never confirmed"),
    ],
)
def test_kept_room_is_given_to_the_next_pod(end):
    pool, pod = Pool(a=[], b=[]), pending("db", 4, **VOLUME)
    pool.filter(pod)
    assert pool.filter(pending("next", 4), ["a"]) == {"a": BINDING_VOLUMES}
    end(pool, pod)
    assert pool.woken() == ["next"]


def test_room_is_kept_for_as_long_as_the_scheduler_waits_for_a_volume():
    pool, pod = Pool(), pending("db", 4, **VOLUME)
    pool.placement.put_report(Worker(in_pod=False).topology(Heartbeat(NOW, 3600)), NOW)
    pool.filter(pod, ["n1"])
    pool.placement.confirm_choice(pod, "n1", NOW)
    for seconds, reason in ((600, BINDING_VOLUMES), (VOLUME_SECONDS + 1, "")):
        pool.placement.expire(NOW + seconds)
        assert pool.filter(pending("next", 4), ["n1"], NOW + seconds) == {"n1": reason}


def test_no_room_is_kept_for_a_pod_that_no_longer_fits():
    pool = Pool(a=[])
    pool.filter(pending("db", 4, **VOLUME))
    pool.show(build_pod("of-another-scheduler", 4), "a")
    assert pool.filter(pending("next", 1)) == {"a": ""}


def test_no_pod_is_preempted_for_room_that_a_pod_with_volumes_takes():
    pool, urgent = Pool(a=[3, 2]), pending("urgent", 4, priority=1)
    assert pool.placement.is_worth_preempting(urgent, "a", ["a1"])
    pool.filter(pending("db", 2, **VOLUME))
    assert not pool.placement.is_worth_preempting(urgent, "a", ["a1"])


def test_claims_include_those_of_ephemeral_volumes():
    volumes = [*VOLUME["volumes"], {"name": "scratch", "ephemeral": {}}, {"name": "tmp", "emptyDir": {}}]
    assert pending("db", 1, volumes=volumes).claims == ("data", "db-scratch")


def test_annotation_of_a_bound_claim_names_no_choice():
    claim = {"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "a"}}}
    assert [decode_selected_node({**claim, "spec": spec}) for spec in ({}, {"volumeName": "pv"})] == ["a", ""]


def test_freed_room_goes_to_the_higher_priority_whichever_pod_is_retried_first():
    pool, low, high = Pool(a=[3, 4]), pending("low", 4), pending("high", 4, priority=1)
    for pod in (low, high):
        pool.filter(pod)
    for name in ("a0", "a1"):
        pool.end("a", name)
    assert pool.filter(low) == {"a": HIGHER_PRIORITY}
    assert pool.filter(pending("small", 3)) == pool.filter(pending("equal", 4, priority=1)) == {"a": ""}
    assert (pool.woken(), pool.filter(high)) == (["high"], {"a": ""})


def test_woken_pod_that_is_not_retried_loses_its_precedence():
    pool = Pool(a=[4])
    for pod in (pending("low", 4), pending("high", 4, priority=1)):
        pool.filter(pod)
    pool.end("a", "a0")
    assert pool.woken() == ["high"]
    for seconds in (1, 1 + PRIORITY_SECONDS):
        pool.placement.expire(NOW + seconds)
    assert pool.woken() == ["low"]


def test_whole_backlog_is_woken_once_while_the_room_stays_free():
    pool, names = Pool(a=[4]), [f"job-{number}" for number in range(30)]
    for name in names:
        pool.filter(pending(name, 4))
    pool.end("a", "a0")
    assert (pool.woken(), pool.placement.has_pods_to_check) == (names, False)


def test_retry_is_idle_only_while_no_other_pod_can_be_waiting_for_the_scheduler():
    pool, job, new = Pool(a=[4, 1]), pending("job", 4), build_pod("new", 1)
    assert not pool.placement.is_idle_retry(job, NOW)
    pool.filter(job)
    assert [pool.placement.is_idle_retry(job, NOW + seconds) for seconds in (1, 10)] == [True, False]
    pool.show(new, "")
    assert not pool.placement.is_idle_retry(job, NOW)
    pool.show(new, "elsewhere")
    assert pool.placement.is_idle_retry(job, NOW)
    pool.end("a", "a1")
    assert not pool.placement.is_idle_retry(job, NOW)


LABEL = {"matchExpressions": [{"key": "pinfold/enabled", "operator": "In", "values": ["true"]}]}


@pytest.mark.parametrize("spec", [{"nodeSelector": {"pinfold/enabled": "true"}}, {"affinity": requiring(LABEL)}])
def test_pod_that_selects_the_agents_label_waits_for_the_agent_of_a_new_node(spec):
    pool = Pool()
    assert pool.filter(pending("new", 1, **spec), ["n1"]) == {"n1": NO_REPORT}
    assert pool.filter(pending("shared", "500m", **spec), ["n1"]) == {"n1": ""}
    pool.placement.expire(NOW + 1)
    pool.placement.put_report(Worker(name="not-selected", in_pod=False).topology(), NOW)
    assert pool.woken() == []
    pool.placement.put_report(Worker(in_pod=False).topology(), NOW)
    assert pool.woken() == ["new"]


def test_pod_that_also_accepts_other_nodes_passes_a_node_without_an_agent():
    assert Pool().filter(pending("new", 1, affinity=requiring(LABEL, {})), ["plain"]) == {"plain": ""}


def test_node_is_excluded_as_soon_as_its_agents_pod_is_created():
    pool, document = Pool(), agent_pod("", phase="Pending")
    document["metadata"]["uid"], document["status"] = "agent", {}
    document["spec"]["affinity"] = requiring(
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}
    )
    pool.placement.put_pod(document, NOW)
    assert pool.filter(pending("new", 1), ["n1", "plain"]) == {
        "n1": "pinfold: the agent is Down (see `kubectl pinfold nodes`)",
        "plain": "",
    }
    pool.placement.put_pod(document, NOW, is_deleted=True)
    assert pool.filter(pending("new", 1), ["n1"]) == {"n1": ""}


@pytest.mark.parametrize(
    ("heartbeat", "reason"),
    [
        (Heartbeat(NOW, 60, pod_problem="cannot annotate pods"), ""),
        (Heartbeat(NOW, 60, ("reconcile loop stalled",)), "pinfold: the agent is Stale (see `kubectl pinfold nodes`)"),
    ],
)
def test_only_a_problem_that_outdates_the_report_excludes_a_node(heartbeat, reason):
    pool = Pool(a=[])
    pool.placement.put_report(pool.workers["a"].topology(heartbeat), NOW)
    assert pool.filter(pending("new", 1)) == {"a": reason}
