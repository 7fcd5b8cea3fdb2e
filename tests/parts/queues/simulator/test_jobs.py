"""Tests of building jobs from pods: grouping, terminated pods and units of eviction."""

from dataclasses import replace

from pinfold.model.pod import Pod
from pinfold.parts.queues.rules.charge import ChargeOptions
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.simulator.jobs import Job, job_named, jobs_of_members, members_of
from pinfold.parts.queues.simulator.room import JobPod
from pinfold.parts.queues.values import ZERO, PodGroup, ResourceQuantities
from pinfold.pods.formats.pods import decode_pod

GROUPS = Directory.of(pod_groups=[PodGroup("ns", "pg", "team", min_member=2)])
OPTIONS = ChargeOptions({})


def member(name: str, phase: str, cpu: str = "1", group: str = "pg") -> Pod:
    metadata = {"name": name, "namespace": "ns", "uid": name, "annotations": {"pod-group-name": group} if group else {}}
    spec = {
        "schedulerName": "kai-scheduler",
        "nodeName": "n" if phase == "Running" else "",
        "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}],
    }
    return decode_pod({"metadata": metadata, "spec": spec, "status": {"phase": phase}})


def jobs_of(pods: list[Pod], directory: Directory, options: ChargeOptions) -> list[Job]:
    return jobs_of_members(members_of(pods, directory, options), directory, options, Profile.V0_18)


def cpus(*millis: float) -> list[ResourceQuantities]:
    return [ResourceQuantities(each, 0.0, 0.0) for each in millis]


def test_terminated_pods_are_not_charged() -> None:
    assert jobs_of([member("a", "Succeeded"), member("b", "Failed")], GROUPS, OPTIONS) == []
    [job] = jobs_of([member("a", "Succeeded"), member("b", "Running")], GROUPS, OPTIONS)
    assert (job.name, list(job.running)) == ("ns/pg", cpus(1000.0))


def test_elastic_pods_are_evicted_individually_before_the_gang() -> None:
    [job] = jobs_of([member(name, "Running") for name in "abcd"], GROUPS, OPTIONS)
    assert (job.queue, list(job.running)) == ("team", cpus(1000.0, 1000.0, 2000.0))


def test_pending_pod_requests_are_summed() -> None:
    [job] = jobs_of([member("a", "Pending"), member("b", "Pending", "500m"), member("c", "Running")], GROUPS, OPTIONS)
    assert [job.pending] == cpus(1500.0)
    assert list(job.running) == cpus(1000.0)


def test_pod_without_group_is_a_separate_job() -> None:
    names = [job.name for job in jobs_of([member("b", "Running", group=""), member("a", "Running")], GROUPS, OPTIONS)]
    assert names == ["ns/b", "ns/pg"]


def test_job_is_found_by_workload_or_pod_name() -> None:
    uid = "0b6e3c1e-1f0a-4c57-9a53-5f8f8f0c9d11"
    made = Job(f"t/pg-train-{uid}", "q", True).with_pods([JobPod("t/train-0", ZERO), JobPod("t/train-1", ZERO)])
    other = Job("t/plain", "q", True).with_pods([JobPod("t/plain", ZERO)])
    jobs = [made, other, Job(f"u/pg-train-{uid}", "q", True)]
    for name in (made.name, "t/train", "t/train-1"):
        assert job_named(jobs, name) is made
    assert job_named(jobs, "t/plain") is other
    assert job_named([*jobs, replace(made, name=made.name[:-1] + "2")], "t/train") is None  # the name is ambiguous
