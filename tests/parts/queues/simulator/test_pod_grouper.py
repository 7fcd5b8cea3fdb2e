"""Tests that manifests are expanded into the pods that Kubernetes creates and the pod groups that KAI creates."""

import json
from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.queue import Preemptibility
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import part_of
from pinfold.parts.queues.values import PodGroup
from tests.parts.queues.manifests import QUEUE, Document, answer, node, pod, queue, run, template, workload

CLASS, PREEMPTIBILITY, POOL = "priorityClassName", "kai.scheduler/preemptibility", "kai.scheduler/node-pool"
MIN_MEMBER = "kai.scheduler/batch-min-member"
SKIP = {"kai.scheduler/skip-podgrouper": "true"}
ONE_RACK = {"kai.scheduler/topology": "hall", "kai.scheduler/topology-required-placement": "rack"}
NOW = 1000.0


def priority_class(name: str, value: int, **more: bool) -> Document:
    head = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass"}
    return {**head, "metadata": {"name": name}, "value": value, **more}


def pod_group(name: str, metadata: Document | None = None, **spec: Any) -> Document:
    head = {"apiVersion": "scheduling.run.ai/v2alpha2", "kind": "PodGroup"}
    return {**head, "metadata": {"name": name, **(metadata or {})}, "spec": {"queue": "team", **spec}}


def config(**args: object) -> Document:
    head = {"apiVersion": "kai.scheduler/v1", "kind": "Config", "metadata": {"name": "kai-config"}}
    return {**head, "spec": {"podGrouper": {"args": args}}}


# Two racks of 8 GPUs. The queue has no quota, and may borrow all of them.
CLUSTER = [
    node("n1", rack="a"),
    node("n2", rack="b"),
    {
        "apiVersion": "kai.scheduler/v1alpha1",
        "kind": "Topology",
        "metadata": {"name": "hall"},
        "spec": {"levels": [{"nodeLabel": "rack"}]},
    },
    priority_class("inference", 125),
    queue("team", 0, 16),
]
FULL_EXPORT = priority_class("system-cluster-critical", 2_000_000_000)


def with_pod_groups(*documents: Document, profile: Profile = Profile.V0_18) -> QueueObjects:
    objects = decode_objects([*CLUSTER, *documents])
    assert objects.problems == ()
    return completed(objects, part_of(objects), profile, NOW)


def group_of(*documents: Document, profile: Profile = Profile.V0_18) -> PodGroup:
    (group,) = with_pod_groups(*documents, profile=profile).pod_groups
    return group


def reclaim(*documents: Document, job: str = "w") -> tuple[int, Any]:
    return answer([*CLUSTER, *documents], "reclaim", "--job", job)


def labelled_template(labels: Document, **spec: Any) -> Document:
    return template(labels={QUEUE: "team", **labels}, **spec)


@pytest.mark.parametrize("of", [template(priorityClassName="inference"), labelled_template({CLASS: "inference"})])
def test_non_preemptible_bare_pod_requires_quota(of: Document) -> None:
    status, output = reclaim(pod("w", of))
    assert (status, output["job"]) == (1, "default/w")
    assert "quota" in output["reason"]
    assert reclaim(pod("w"))[0] == 0


def test_the_resize_of_a_bare_pod_is_checked_against_its_queue() -> None:
    bounded = queue("team")
    bounded["spec"]["resources"]["cpu"] = {"quota": 0, "limit": 2000, "overQuotaWeight": 1}
    running = pod("w", template(nodeName="n1", containers=[{"name": "main", "resources": {"requests": {"cpu": "1"}}}]))
    assert answer([bounded, running], "check-resize", "--pod", "w", "--set", "main.cpu=4")[0] == 1


@pytest.mark.parametrize("classes", [[], [priority_class("gold", 10)]])
def test_build_priority_pod_preempts_train_priority_pod(classes: list[Document]) -> None:
    pods = [
        pod("train", labelled_template({CLASS: "train"}, nodeName="n1")),
        pod("build", labelled_template({CLASS: "build"})),
    ]
    status, output = answer([node("n1"), queue("team", 1, 1), *classes, *pods], "reclaim", "--job", "build")
    assert (status, output["action"], output["victims"][0]["job"]) == (0, "preempted", "default/train")


@pytest.mark.parametrize(
    ("manifest", "expected"),
    [
        pytest.param(pod("w"), "train", id="a pod"),
        pytest.param(workload("Job"), "train", id="a Job"),
        pytest.param(workload("StatefulSet"), "train", id="a StatefulSet"),
        pytest.param(workload("Deployment"), "inference", id="a Deployment"),
        pytest.param(workload("Deployment", template(priorityClassName="build")), "build", id="the pod's spec"),
        pytest.param(
            pod("w", labelled_template({CLASS: "build"}, priorityClassName="inference")), "build", id="label over spec"
        ),
        pytest.param(
            workload("Job", labelled_template({CLASS: "inference"}), {"labels": {CLASS: "build"}}),
            "build",
            id="owner over pod",
        ),
        pytest.param(
            workload("Deployment", labelled_template({CLASS: "typo"})), "inference", id="a class that does not exist"
        ),
        pytest.param(
            pod("w", labelled_template({CLASS: "typo"}, priorityClassName="build")),
            "train",
            id="unknown label class hides the spec class",
        ),
    ],
)
def test_pod_group_priority_class_is_resolved(manifest: Document, expected: str) -> None:
    assert group_of(manifest).priority_class == expected


def test_the_global_default_class_applies_to_new_pods_only() -> None:
    default = priority_class("usual", 200, globalDefault=True)
    assert group_of(default, workload("Deployment")).priority_class == "usual"
    stored = with_pod_groups(default, pod("w", template(priority=0)))
    assert stored.pod_groups[0].priority_class == "train"
    assert {each.name: each.value for each in stored.priority_classes}["train"] == 50


def test_default_priority_classes_are_not_assumed_in_full_cluster_export() -> None:
    objects = with_pod_groups(FULL_EXPORT, pod("w", labelled_template({CLASS: "build"})))
    assert (objects.pod_groups[0].priority_class, objects.gaps) == ("train", ())
    assert "PriorityClass build is not in the input" in objects.others[0]
    assert (
        "PriorityClass typo is not in the input"
        in with_pod_groups(pod("w", labelled_template({CLASS: "typo"}))).gaps[0]
    )


def test_kai_config_map_sets_defaults_per_workload_kind() -> None:
    named = config(defaultPrioritiesConfigMapName="defaults", defaultPrioritiesConfigMapNamespace="kai")
    types = [
        {"typeName": "Deployment", "group": "apps", "priorityName": "build", "preemptibility": "Preemptible"},
        {"typeName": "Job", "priorityName": "build-preemptible"},
    ]
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "kai", "name": "defaults"}}
    valid, invalid = ({**config_map, "data": {"types": text}} for text in (json.dumps(types), "["))
    group = group_of(named, valid, workload("Deployment"))
    assert (group.priority_class, group.preemptibility) == ("build", Preemptibility.PREEMPTIBLE)
    assert group_of(named, valid, workload("Job")).priority_class == "build-preemptible"
    assert group_of(named, valid, workload("Job", labelled_template({CLASS: "train"}))).priority_class == "train"
    assert group_of(valid, workload("Job")).priority_class == "train"
    assert "ConfigMap kai/defaults" in with_pod_groups(named, workload("Job")).gaps[0]
    assert "data.types: is not JSON" in with_pod_groups(named, invalid, workload("Job")).gaps[0]


@pytest.mark.parametrize(("owner", "expected"), [("preemptible", "preemptible"), ("perhaps", "non-preemptible")])
def test_first_valid_preemptibility_label_wins(owner: str, expected: str) -> None:
    job = workload("Job", labelled_template({PREEMPTIBILITY: "non-preemptible"}), {"labels": {PREEMPTIBILITY: owner}})
    assert group_of(job).preemptibility == expected


@pytest.mark.parametrize(
    ("owner", "pods", "expected"),
    [
        ({QUEUE: "a"}, {QUEUE: "b"}, "a"),
        ({"project": "p"}, {QUEUE: "b"}, "b"),
        ({"project": "p"}, {}, "p"),
        ({"project": "p"}, {POOL: "big"}, "p-big"),
        ({}, {}, "default-queue"),
    ],
)
def test_pod_group_queue_is_resolved(owner: Document, pods: Document, expected: str) -> None:
    assert group_of(queue("default-queue"), workload("Job", template(labels=pods), {"labels": owner})).queue == expected


def test_owner_node_pool_label_overrides_pod_label() -> None:
    of = labelled_template({POOL: "pods"})
    assert group_of(workload("Job", of)).labels[POOL] == "pods"
    assert group_of(workload("Job", of, {"labels": {POOL: "owner"}})).labels[POOL] == "owner"


@pytest.mark.parametrize(("topology", "status", "nodes"), [(ONE_RACK, 1, []), ({}, 0, ["n1", "n2"])])
def test_single_rack_gang_is_not_split_across_racks(topology: Document, status: int, nodes: list[str]) -> None:
    found, output = reclaim(workload("Job", template(8), {"annotations": {MIN_MEMBER: "2", **topology}}, parallelism=2))
    assert (found, output["nodes"]) == (status, nodes)


def test_bare_pod_takes_topology_from_its_own_annotations() -> None:
    preferred = {**ONE_RACK, "kai.scheduler/topology-preferred-placement": "host"}
    group = group_of(pod("w", annotations=preferred))
    assert (group.topology, group.topology_level, group.preferred_level) == ("hall", "rack", "host")
    unknown = pod("w", annotations={**ONE_RACK, "kai.scheduler/topology": "barn"})
    assert "topology barn, which does not exist" in reclaim(unknown)[1]["reason"]


@pytest.mark.parametrize(
    ("manifest", "note"),
    [
        (workload("Job", template(annotations={MIN_MEMBER: "2", **ONE_RACK})), "has no effect in the pod template"),
        (workload("ReplicaSet", None, {"annotations": {MIN_MEMBER: "2"}}), f"ignores {MIN_MEMBER}"),
        (
            workload("Job", None, {"annotations": {"kai.scheduler/topology-required-placement": "rack"}}),
            "no effect without the annotation kai.scheduler/topology",
        ),
    ],
)
def test_annotations_that_kai_ignores_are_reported(manifest: Document, note: str) -> None:
    objects = with_pod_groups(manifest)
    assert [(each.min_member, each.topology_level) for each in objects.pod_groups] == [(1, "")]
    assert any(note in each for each in objects.others)


@pytest.mark.parametrize(
    ("kind", "spec", "profile", "expected"),
    [
        ("Deployment", {}, Profile.V0_18, 3),
        ("StatefulSet", {"podManagementPolicy": "Parallel"}, Profile.V0_18, 1),
        ("StatefulSet", {"podManagementPolicy": "Parallel"}, Profile.MAIN, 3),
        ("StatefulSet", {}, Profile.MAIN, 1),
    ],
)
def test_min_member_depends_on_workload_kind_and_kai_version(
    kind: str, spec: Document, profile: Profile, expected: int
) -> None:
    manifest = workload(kind, None, {"annotations": {MIN_MEMBER: "3"}}, replicas=3, **spec)
    assert group_of(manifest, profile=profile).min_member == expected


def test_deployment_pods_get_separate_groups_when_gang_scheduling_is_off() -> None:
    documents = (
        config(gangScheduleDeployment=False),
        workload("Deployment", labelled_template({CLASS: "train"}), replicas=2),
    )
    assert [each.name for each in with_pod_groups(*documents).pod_groups] == ["w-0", "w-1"]
    assert reclaim(*documents)[1]["pods"] == ["default/w-0"]


def test_preemption_delay_and_grace_period_use_first_valid_annotation() -> None:
    delay, grace = "kai.scheduler/preemption-delay", "kai.scheduler/staleness-grace-period"
    of = template(annotations={delay: "2m", grace: "5m"})
    group = group_of(workload("Job", of, {"annotations": {delay: "-1m", grace: "-10s"}}))
    assert (group.delayed_until, group.stale_seconds) == (NOW + 120, -10)


def test_job_from_manifest_is_scheduled_after_existing_jobs() -> None:
    older = pod_group("z", {"creationTimestamp": "2026-08-01T12:00:00Z"}, minMember=2, priorityClassName="train")
    pods = [pod(f"z-{n}", template(8, annotations={"pod-group-name": "z"})) for n in range(2)]
    assert (
        "jobs ahead of this one use up the free capacity: default/z"
        in reclaim(older, *pods, workload("Job"))[1]["reason"]
    )


@pytest.mark.parametrize(("owner", "pods"), [(SKIP, {}), ({}, SKIP)])
@pytest.mark.parametrize("name", ["w", "all-three"])
def test_skip_grouper_annotation_preserves_existing_pod_group(owner: Document, pods: Document, name: str) -> None:
    of = template(8, annotations={"pod-group-name": "all-three", **pods})
    job = workload("Job", of, {"annotations": owner}, parallelism=3)
    status, output = reclaim(pod_group("all-three", minMember=3), job, job=name)
    assert (status, output["job"], output["request"]["gpu"]) == (1, "default/all-three", 24)


@pytest.mark.parametrize(("annotations", "status"), [({"pod-group-name": "absent"}, 2), ({}, 1)])
def test_ungrouped_pod_with_skip_grouper_annotation_does_not_start(annotations: Document, status: int) -> None:
    found, output = reclaim(workload("Job", template(annotations=annotations), {"annotations": SKIP}))
    assert (found, output["possible"]) == (status, False)
    assert "has no PodGroup" in output["reason"]


@pytest.mark.parametrize("name", ["w", "other"])
def test_generated_pod_group_never_reuses_name_of_user_defined_group(name: str) -> None:
    job = workload("Job", template(annotations={"pod-group-name": name}))
    assert reclaim(pod_group(name, minMember=3), job)[0] == 0


def test_the_pods_of_a_spark_application_share_a_group() -> None:
    of = labelled_template({"spark-app-name": "pi", "spark-app-selector": "spark-1"})
    assert group_of(pod("driver", of), pod("executor", of)).name == "spark-1"


def test_a_workload_of_another_scheduler_gets_no_group() -> None:
    job = workload("Job", template(schedulerName=None))
    assert with_pod_groups(job).pod_groups == ()
    assert "set spec.schedulerName" in reclaim(job)[1]["reason"]


def cron_job(**spec: Any) -> Document:
    return workload("CronJob", jobTemplate={"spec": {"parallelism": 2, "template": template()}}, **spec)


@pytest.mark.parametrize(
    ("manifest", "count"),
    [
        (workload("Job", completions=6), 1),
        (workload("Job", parallelism=4), 4),
        (workload("Job", parallelism=4, completions=6), 4),
        (workload("Job", parallelism=4, completions=2, suspend=False), 2),
        (workload("StatefulSet", replicas=3), 3),
        (workload("ReplicationController"), 1),
        (cron_job(), 2),
    ],
)
def test_workload_manifest_determines_pod_count(manifest: Document, count: int) -> None:
    status, output = answer([*CLUSTER, manifest], "simulate")
    assert (status, [len(event["pods"]) for event in output["events"]]) == (0, [count])


@pytest.mark.parametrize(
    ("manifest", "why"),
    [
        (workload("Job", suspend=True), "spec.suspend is true"),
        (workload("Job", parallelism=0), "spec.parallelism is 0"),
        (workload("Deployment", replicas=0), "spec.replicas is 0"),
        (workload("Deployment", paused=True), "spec.paused is true"),
        (cron_job(suspend=True), "spec.suspend is true"),
    ],
)
def test_a_workload_without_pods_does_not_start(manifest: Document, why: str) -> None:
    status, output = reclaim(manifest)
    assert (status, output["reason"]) == (1, f"the {manifest['kind']} creates no pods: {why}")
    assert answer([*CLUSTER, manifest], "simulate")[1]["events"] == []


@pytest.mark.parametrize(
    "manifest", [workload("Job", None, {"name": None, "generateName": "w-"}), pod("", generateName="w-")]
)
def test_each_manifest_with_generatename_is_a_separate_job(manifest: Document) -> None:
    assert reclaim(manifest)[0] == 0
    events = answer([*CLUSTER, manifest, manifest], "simulate")[1]["events"]
    assert len({event["job"] for event in events}) == len({event["pods"][0] for event in events}) == 2


def test_workloads_are_identified_by_kind_and_name() -> None:
    objects = with_pod_groups(workload("Job"), workload("Job", parallelism=2), workload("Deployment"))
    assert [each.priority_class for each in objects.pod_groups] == ["train", "inference"]
    assert len({each.name for each in objects.pods}) == 3


@pytest.mark.parametrize(("listed", "pods"), [("w-x7k2p", 1), ("w-6d4cf56db6-x7k2p", 1), ("w-0", 1), ("w-large", 2)])
def test_workload_does_not_duplicate_pods_already_in_input(listed: str, pods: int) -> None:
    assert len(with_pod_groups(pod(listed), workload("Job")).pods) == pods


def test_the_pods_of_a_workload_keep_their_tolerations_and_node_affinity() -> None:
    tainted = {**node("n3", rack="c"), "spec": {"taints": [{"key": "gpu", "effect": "NoSchedule"}]}}
    terms = [{"matchExpressions": [{"key": "rack", "operator": "In", "values": ["c"]}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    of = template(affinity=affinity, tolerations=[{"key": "gpu", "operator": "Exists"}])
    assert reclaim(tainted, workload("Job", of))[1]["nodes"] == ["n3"]


@pytest.mark.parametrize(
    ("manifest", "message"),
    [
        (
            workload("Job", None, {"annotations": {MIN_MEMBER: "two"}}),
            f"Job w: metadata.annotations.{MIN_MEMBER}: must",
        ),
        (workload("Job", parallelism=-1), "Job w: spec.parallelism: must not be negative"),
        (workload("Job", suspend="yes"), "Job w: spec.suspend: must be a boolean"),
        (workload("Job", None, {"name": None, "labels": {}}), "Job without a name: metadata.name: required"),
        (workload("CronJob"), "CronJob w: spec.jobTemplate.spec.template: is missing"),
    ],
)
def test_invalid_manifest_error_names_the_field(manifest: Document, message: str) -> None:
    result = run([*CLUSTER, manifest], "status")
    assert result.return_value == 2
    assert message in result.stdout


@pytest.mark.long
def test_workload_with_too_many_pods_is_reported_as_incomplete_input() -> None:
    objects = decode_objects([workload("Job", parallelism=10_001)])
    assert (len(objects.pods), objects.gaps) == (10_000, ("Job w: only its first 10000 pods are counted",))


def test_inferring_pod_groups_is_idempotent() -> None:
    once = with_pod_groups(workload("Job", parallelism=2), pod("alone"))
    assert replace(completed(once, part_of(once)), others=once.others) == once
