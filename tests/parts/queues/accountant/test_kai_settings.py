"""Tests that KAI's Config and SchedulingShards apply in the accountant unless its configuration overrides them."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.config.schema import QueuesSection
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.server import options_from_config
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.simulator.shards import ShardError
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from tests.parts.queues.accountant.clusters import Clock, node, pod, pod_group, queue

POOL = "kai.scheduler/node-pool"


def config(**spec: Any) -> dict[str, Any]:
    return {"apiVersion": "kai.scheduler/v1", "kind": "Config", "metadata": {"name": "kai-config"}, "spec": spec}


def resize_config(**resize: bool) -> dict[str, Any]:
    return config(admission={"inPlacePodResize": resize})


def shard(name: str, partition: str = "", **spec: Any) -> dict[str, Any]:
    spec = {"partitionLabelValue": partition, **spec}
    return {"apiVersion": "kai.scheduler/v1", "kind": "SchedulingShard", "metadata": {"name": name}, "spec": spec}


def in_node_pool(obj: dict[str, Any], pool: str) -> dict[str, Any]:
    return {**obj, "metadata": {**obj["metadata"], "labels": {POOL: pool}}}


def running_pod(uid: str, cpu: str, group: str = "pg", on: str = "n1", **metadata: Any) -> dict[str, Any]:
    found = pod(uid, cpu, group=group, nodeName=on)
    return {"apiVersion": "v1", "kind": "Pod", **found, "metadata": {**found["metadata"], **metadata}}


CLUSTER = (node("n1"), queue("q", cpu_limit=8000), pod_group("pg", "q"), running_pod("web", "2"))


def resize_reason(service: AccountantService, uid: str, before: str, after: str, group: str = "pg") -> str:
    old, new = (decode_pod(running_pod(uid, cpu, group)) for cpu in (before, after))
    return service.review_resize(old, new, reserve=False).answer.reason.name


def test_kai_config_changes_apply_at_runtime_unless_overridden() -> None:
    for section, found in (
        (QueuesSection(), ["FITS", "REJECTED", "VALIDATION_OFF", "FITS", "FITS"]),
        (
            QueuesSection(blockUpsizeOnBoundedQueues=False, validateQuota=True, schedulerName="kai-scheduler"),
            ["FITS"] * 5,
        ),
    ):
        service, reasons = AccountantService(options_from_config(section), Clock()), []
        for more in (
            (),
            (resize_config(blockUpsizeOnBoundedQueues=True),),
            (resize_config(validateQuota=False),),
            (config(**{"global": {"schedulerName": "another"}}),),
            (),
        ):
            service.apply_object_changes(decode_objects([*CLUSTER, *more]))
            reasons.append(resize_reason(service, "web", "2", "4"))
            is_renamed = "another" in str(more) and not section.model_fields_set
            assert (resize_reason(service, "web", "2", "4", group="") == "NOT_MANAGED") == is_renamed
        assert reasons == found


def test_queues_are_listed_per_shard_while_metrics_cover_all_shards() -> None:
    large = [
        in_node_pool(node("n2"), "big"),
        in_node_pool(queue("b"), "big"),
        in_node_pool(pod_group("job", "b"), "big"),
    ]
    objects = [*CLUSTER, *large, shard("default"), shard("large", "big"), running_pod("job-0", "60", "job", "n2")]
    service = AccountantService(AccountantOptions(), Clock())
    service.apply_object_changes(decode_objects(objects))
    asked = QueueQueries(service)
    shown = {name: asked.list_queues(name).encoded() for name in ("", "large")}
    assert [(each["shard"], [queue["name"] for queue in each["queues"]]) for each in shown.values()] == [
        ("default", ["q"]),
        ("large", ["b"]),
    ]
    assert {each["total"]["cpu"] for each in shown.values()} == {64000}
    assert asked.get_queue("b").encoded()["shard"] == "large"
    assert asked.find_reclaim_victims({"job": "prod/job"}).encoded()["shard"] == "large"
    with pytest.raises(ShardError, match="SchedulingShard small not found"):
        asked.list_queues("small")
    text = QueueMetrics(service, Counters(QUEUE_SERIES)).render_metrics().decode()
    shares = [line.split()[-1] for line in text.splitlines() if line.startswith("kai_queue_fair_share_cpu_cores{")]
    assert shares == ["60", "2"]


def test_kai_config_sets_metrics_prefix() -> None:
    service = AccountantService(AccountantOptions(), Clock())
    metrics = QueueMetrics(service, Counters(QUEUE_SERIES))
    for more, prefix in ((), "kai"), ((config(queueController={"metricsNamespace": "mine"}),), "mine"):
        service.apply_object_changes(decode_objects([*CLUSTER, *more]))
        assert f'\n{prefix}_queue_info{{queue_name="q"'.encode() in metrics.render_metrics()


def test_shard_plugin_arguments_set_scheduling_options() -> None:
    arguments = {"proportion": {"arguments": {"queuePriorityInQuotaReclaim": "true"}}}
    service = AccountantService(AccountantOptions(), Clock())
    service.apply_object_changes(decode_objects([*CLUSTER, shard("default", plugins=arguments)]))
    assert service.get_shard_view().capture.options.queue_priority_in_quota_reclaim
    fixed = frozenset({"queuePriorityInQuotaReclaim"})
    service = AccountantService(AccountantOptions(fixed=fixed), Clock())
    service.apply_object_changes(decode_objects([*CLUSTER, shard("default", plugins=arguments)]))
    assert not service.get_shard_view().capture.options.queue_priority_in_quota_reclaim


def test_shard_can_have_its_own_scheduler_name() -> None:
    waits = {**running_pod("w", "1", on=""), "status": {"phase": "Pending"}}
    waits["spec"] |= {"schedulerName": "kai-b"}
    service, reasons = AccountantService(AccountantOptions(), Clock()), []
    for args in ({}, {"scheduler-name": "kai-b"}):
        service.apply_object_changes(decode_objects([*CLUSTER[:3], waits, shard("default", args=args)]))
        reasons.append(QueueQueries(service).find_reclaim_victims({"job": "prod/pg"}).encoded()["reason"])
    assert "uses the scheduler kai-b, not kai-scheduler" in reasons[0]
    assert reasons[1] == ""


@pytest.mark.parametrize(
    ("preemptibility", "fixed", "answers"),
    [
        ("preemptible", 0, ["FITS", "FITS"]),
        ("non-preemptible", 4000, ["REJECTED", "REJECTED"]),
        ("semi-preemptible", 2000, ["REJECTED", "FITS"]),
    ],
)
def test_explicit_pod_group_preemptibility_is_used(preemptibility: str, fixed: float, answers: list[str]) -> None:
    """Two pods of 2 cores, a minimum of 1 and a quota of 4: only the first pod of a semi-preemptible group is protected."""
    group = pod_group("pg", "q")
    group["spec"] |= {"preemptibility": preemptibility, "minMember": 1}
    objects = [node("n1"), queue("q", cpu_quota=4000), group, running_pod("a", "2"), running_pod("b", "2")]
    options = AccountantOptions(QueueOptions(profile=Profile.MAIN))
    service = AccountantService(options, Clock())
    service.apply_object_changes(decode_objects(objects))
    assert service.get_shard_view().shares["q"].allocated_non_preemptible.cpu == fixed
    assert [resize_reason(service, uid, "2", "5") for uid in ("a", "b")] == answers
    service.apply_object_changes(decode_objects([each for each in objects if each["metadata"]["name"] != "a"]))
    assert service.get_shard_view().shares["q"].allocated_non_preemptible.cpu == min(
        fixed, 2000
    )  # b is now the first pod
    old = AccountantService(replace(options, queues=QueueOptions()), Clock())
    old.apply_object_changes(decode_objects(objects))
    assert old.get_shard_view().shares["q"].allocated_non_preemptible.cpu == (
        4000 if preemptibility == "non-preemptible" else 0
    )
