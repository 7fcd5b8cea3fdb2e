"""Tests that each shard's scheduler sees only the nodes, queues and jobs with its partition label."""

from typing import Any

import pytest

from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.simulator.shards import ShardError, narrowed, part_of, shard_of_job
from pinfold.parts.queues.simulator.snapshot import Snapshot, take_snapshot

POOL = "kai.scheduler/node-pool"


def obj(kind: str, name: str, pool: str | None, api: str = "v1", **more: Any) -> dict[str, Any]:
    labels = {} if pool is None else {POOL: pool}
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, "labels": labels}, **more}


def node(name: str, pool: str | None, cpu: str) -> dict[str, Any]:
    return obj("Node", name, pool, status={"allocatable": {"cpu": cpu}})


def queue(name: str, pool: str | None) -> dict[str, Any]:
    resources = {each: {"quota": -1, "limit": -1, "overQuotaWeight": 1} for each in ("cpu", "memory", "gpu")}
    return obj("Queue", name, pool, "scheduling.run.ai/v2", spec={"resources": resources})


def shard(name: str, **spec: Any) -> dict[str, Any]:
    return obj("SchedulingShard", name, None, "kai.scheduler/v1", spec=spec)


def pod(name: str, queue: str, pool: str | None, node: str = "") -> dict[str, Any]:
    found = obj("Pod", name, pool)
    found["metadata"]["labels"]["kai.scheduler/queue"] = queue
    requests = {"cpu": "2"}
    spec = {"schedulerName": "kai-scheduler", "containers": [{"name": "c", "resources": {"requests": requests}}]}
    return {**found, "spec": {**spec, "nodeName": node}, "status": {"phase": "Running" if node else "Pending"}}


CLUSTER = (
    node("n1", None, "10"),
    node("n2", "big", "40"),
    node("n3", "none", "7"),
    queue("a", None),
    queue("b", "big"),
    pod("a-0", "a", None, "n1"),
    pod("b-0", "b", "big", "n2"),
    pod("b-1", "b", "big", "n1"),  # bound manually to another shard's node
)


def shard_snapshot(objects: QueueObjects, name: str = "") -> Snapshot:
    part = part_of(objects, name)
    return take_snapshot(narrowed(objects, part), QueueOptions(), None, part)


def test_each_shard_has_separate_nodes_and_queues() -> None:
    objects = decode_objects([*CLUSTER, shard("default"), shard("large", partitionLabelValue="big")])
    default, large = shard_snapshot(objects), shard_snapshot(objects, "large")
    assert (default.part.name, default.part.others, large.part.name) == ("default", ("large",), "large")
    assert (list(default.shares), list(large.shares)) == (["a"], ["b"])
    assert (default.total.cpu, large.total.cpu) == (8000, 40000)  # the other shard's pod on n1 belongs to no queue here
    assert (default.room.free["n1"].cpu, large.room.free["n2"].cpu) == (6000, 38000)
    lost = "no SchedulingShard selects node n3: correct the label kai.scheduler/node-pool"
    assert lost in default.remarks
    assert lost in large.remarks


def test_cluster_without_shards_is_not_partitioned() -> None:
    found = shard_snapshot(decode_objects(CLUSTER))
    assert (list(found.shares), found.total.cpu, found.part.shard) == (["a", "b"], 57000, None)


def test_kai_config_sets_partition_label() -> None:
    config = obj("Config", "kai-config", None, "kai.scheduler/v1", spec={"global": {"nodePoolLabelKey": "pool"}})
    objects = decode_objects([*CLUSTER, shard("default"), config])
    assert list(shard_snapshot(objects).shares) == ["a", "b"]  # no object has that label


def test_restrict_node_scheduling_flag_excludes_non_worker_nodes() -> None:
    marked = node("n4", None, "3")
    marked["metadata"]["labels"]["node-role.kubernetes.io/gpu-worker"] = ""
    objects = decode_objects([*CLUSTER, marked, shard("default", args={"restrict-node-scheduling": "true"})])
    assert shard_snapshot(objects).total.cpu == 3000


def test_job_is_looked_up_in_its_shard() -> None:
    objects = decode_objects(
        [*CLUSTER, pod("c-0", "a", "gone"), shard("default"), shard("l", partitionLabelValue="big")]
    )
    assert [shard_of_job(objects, f"default/{name}") for name in ("a-0", "b-0", "nobody")] == ["default", "l", ""]
    with pytest.raises(ShardError, match=r"no scheduler handles default/c-0: it has the label .*node-pool=gone"):
        shard_of_job(objects, "default/c-0")
    with pytest.raises(ShardError, match="SchedulingShard x not found"):
        part_of(objects, "x")


def test_ignored_setting_is_reported() -> None:
    spec = {"args": {"full-hierarchy-fairness": "false", "allow-consolidating-reclaim": "true"}, "kValue": 2}
    assert list(part_of(decode_objects([shard("s", **spec)])).remarks()) == [
        "SchedulingShard s sets full-hierarchy-fairness, which this result ignores"
    ]


def test_kai_main_settings_are_ignored_in_release_profile() -> None:
    arguments = {"proportion": {"arguments": {"steadyFairShareReclaim": "true", "queuePriorityInQuotaReclaim": "true"}}}
    part = part_of(decode_objects([shard("s", plugins=arguments)]))
    for profile, counts in ((Profile.V0_18, False), (Profile.MAIN, True)):
        options = QueueOptions(profile=profile).with_settings(part.settings)
        assert (options.queue_priority_in_quota_reclaim, options.steady_fair_share_reclaim) == (True, counts)
        assert bool(list(part.remarks(profile))) != counts
