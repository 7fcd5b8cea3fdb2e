"""Tests of the text output of the queue commands."""

from pinfold.model.pod import Pod
from pinfold.parts.queues.display.text import fair_share_lines, resize_lines, tree_lines
from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.resize_admission import CPUMemory, ResizeOptions, decide_resize
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.values import PodGroup
from pinfold.pods.formats.pods import decode_pod
from tests.parts.queues.build import amounts, by_name, queue, share


def pod(cpu: str, group: str = "pg") -> Pod:
    containers = [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]
    metadata = {"name": "web", "namespace": "prod", "annotations": {"pod-group-name": group}}
    spec = {"schedulerName": "kai-scheduler", "containers": containers}
    return decode_pod({"metadata": metadata, "spec": spec, "status": {"phase": "Running"}})


def resize_output_lines(old: Pod, new: Pod, queue_name: str = "leaf") -> list[str]:
    directory = Directory.of([queue("leaf", cpu=(-1, 2000))], [PodGroup("prod", "pg", queue_name)])
    return list(resize_lines(decide_resize(old, new, directory, ResizeOptions())))


def test_downsize_output_omits_growth_line() -> None:
    assert resize_output_lines(pod("2"), pod("1"))[:2] == [
        "admitted: no request increases beyond the pod's current size",
        "  pod group pg, queue leaf, preemptible",
    ]


def test_a_pod_of_an_unknown_group_has_no_queue() -> None:
    assert resize_output_lines(pod("1", "gone"), pod("2", "gone")) == [
        "admitted: the pod group does not exist",
        "  growth: cpu 1",
    ]


def test_missing_queue_of_pod_group_is_shown_as_none() -> None:
    assert resize_output_lines(pod("1"), pod("2"), "")[2] == "  pod group pg, queue (none), preemptible"


def test_rejection_is_not_labelled_admitted() -> None:
    lines = resize_output_lines(pod("1"), pod("4"))
    assert lines[0].startswith("resize rejected: ")
    assert lines[1] == "  growth: cpu 3"


def test_usage_bar_shows_allocation_and_fair_share_marker() -> None:
    queues = [queue("full", cpu=(1000, 2000)), queue("none", cpu=(0, 0), memory=(0, 0), gpu=(0, 0))]
    held = share(queues[0], allocated=amounts(cpu=2000), fair=amounts(cpu=1000))
    tree, problems = build(queues)
    assert not problems
    lines = list(tree_lines(tree, by_name([held, share(queues[1])])))
    [full] = [line for line in lines if "full" in line]
    assert "|" in full
    assert full.count("#") > 0
    assert "2 CPUs" in full
    [none] = [line for line in lines if "none" in line]
    assert "#" not in none


def test_unlimited_queue_has_rounded_memory_and_a_bar_that_ends_at_the_capacity() -> None:
    queues = [queue("half"), queue("tiny")]
    sizes = [amounts(memory=25168678912), amounts(memory=1048476 * 1024)]
    shares = by_name([share(each, allocated=size, fair=size) for each, size in zip(queues, sizes, strict=True)])
    _, half, tiny = (
        " ".join(each.split()) for each in tree_lines(build(queues)[0], shares, total=amounts(memory=5e10))
    )
    assert half.startswith("half 100 memory ##########|......... 23.4 GiB ")
    assert tiny.startswith("tiny 100 memory #|.................. 1024 MiB ")


def test_reserved_column_appears_only_with_reservations() -> None:
    queues = [queue("leaf", cpu=(1000, 2000), gpu=(1, 1))]
    tree, shares = build(queues)[0], by_name([share(queues[0], allocated=amounts(cpu=1000, gpu=1))])
    head, cpu, gpu = (" ".join(line.split()) for line in tree_lines(tree, shares, {"leaf": CPUMemory(500, 0)}))
    assert head == "QUEUE PRIORITY RESOURCE ALLOCATED NON-PREEMPTIBLE RESERVED REQUESTED QUOTA FAIR SHARE LIMIT"
    assert cpu.endswith(" 1 CPU 0 CPUs 0.5 CPUs 0 CPUs 1 CPU 0 CPUs 2 CPUs")
    assert gpu.endswith(" 1 GPU 0 GPUs 0 GPUs 1 GPU 0 GPUs 1 GPU"), (
        "the RESERVED cell is blank for GPUs, which cannot be resized"
    )
    assert "RESERVED" not in next(iter(tree_lines(tree, shares)))


def test_fair_share_explanation_starts_at_root_queue() -> None:
    queues = [queue("org", gpu=(8, 8)), queue("a", "org", gpu=(3, -1)), queue("b", "org", gpu=(3, -1))]
    wanted = {"org": amounts(gpu=9), "a": amounts(gpu=8), "b": amounts(gpu=1)}
    shares = by_name([share(each, request=wanted[each.name]) for each in queues])
    tree = build(queues)[0]
    fair = divide_cluster(tree, shares, amounts(cpu=1000, gpu=10), QueueOptions())
    lines = list(fair_share_lines(tree, shares, fair, "a"))
    assert lines[2] == (
        "queue org, gpu: fair share 8 GPUs of 10 GPUs in the cluster = quota 8 GPUs + over-quota 0 GPUs"
        " + rounding remainder 0 GPUs"
        " (requested 9 GPUs, quota 8 GPUs, limit 8 GPUs, over-quota weight 1)"
    )
    assert lines[5] == (
        "queue a, gpu: fair share 7 GPUs of 8 GPUs in org = quota 3 GPUs + over-quota 4 GPUs + rounding remainder 0 GPUs"
        " (requested 8 GPUs, quota 3 GPUs, limit unlimited, over-quota weight 1)"
    )
    assert len(lines) == 6
