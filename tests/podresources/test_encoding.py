"""Tests for PodResources responses: exact bytes, ordering, and comparison with a real kubelet's responses."""

import gc
import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.formats.kubelet.cpu_manager import cpu_state, read_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.memory_manager import memory_state, read_memory_checkpoint
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Grants, MemoryBlock
from pinfold.podresources.encoding import Answers, AnswersEncoder, encode_allocatable, encode_get
from pinfold.podresources.values import ContainerView, PodResourcesView, PodView
from pinfold.podresources.view import Shape
from pinfold.pods.formats.pods import decode_pod
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1
from tests.harness.podresources import podresources_view
from tests.harness.shared import SHARED
from tests.podresources.kubelets import recorded

SAMPLES = SHARED / "samples" / "kubelet"


def test_pod_encoding_matches_kubelet() -> None:
    pod = PodView("p", "n", (ContainerView("c", cpus=CPUSet.of([3, 2]), memory=(MemoryBlock("memory", 300, 0b01),)),))
    container = "0a0163" + "1a020203" + "220f" + "0a066d656d6f7279" + "10ac02" + "1a020a00"  # node 0: an empty message
    assert encode_get(pod).hex() == "0a20" + "0a0170" + "12016e" + "1a18" + container


def test_pod_level_fields_use_field_numbers_of_kubernetes_1_37() -> None:
    pod = PodView("p", "n", cpus=CPUSet.of([1]), memory=(MemoryBlock("memory", 1, 0b10),))
    assert encode_get(pod).hex() == "0a1b" + "0a0170" + "12016e" + "220101" + "2a10" + (
        "0a066d656d6f7279" + "1001" + "1a040a020801"
    )


def test_zero_sized_memory_block_is_encoded_without_size() -> None:
    container = ContainerView("c", memory=(MemoryBlock("memory", 0, 0b1),))
    message = v1.GetPodResourcesResponse.FromString(encode_get(PodView("p", "n", (container,))))
    (entry,) = message.pod_resources.containers[0].memory
    assert (entry.memory_type, entry.size, len(entry.topology.nodes)) == ("memory", 0, 1)


def test_memory_blocks_are_encoded_as_sorted_entries() -> None:
    memory = (
        MemoryBlock("memory", 5, 0b10),
        MemoryBlock("memory", 5, 0b101),
        MemoryBlock("hugepages-2Mi", 7, 0b10),
        MemoryBlock("memory", 3, 0b10),
    )
    entries = v1.AllocatableResourcesResponse.FromString(
        encode_allocatable(PodResourcesView(allocatable_memory=memory))
    ).memory
    assert [(entry.memory_type, [node.ID for node in entry.topology.nodes], entry.size) for entry in entries] == [
        ("hugepages-2Mi", [1], 7),
        ("memory", [0, 2], 5),
        ("memory", [1], 3),
        ("memory", [1], 5),
    ]


def test_v1alpha1_lists_only_app_container_names() -> None:
    containers = (ContainerView("proxy", ContainerKind.SIDECAR), ContainerView("web", cpus=CPUSet.of([1])))
    answers = AnswersEncoder().encode(PodResourcesView((PodView("p", "n", containers, CPUSet.of([1])),)))
    wanted = v1alpha1.ListPodResourcesResponse(
        pod_resources=[
            v1alpha1.PodResources(name="p", namespace="n", containers=[v1alpha1.ContainerResources(name="web")])
        ]
    )
    assert answers.list_v1alpha1 == wanted.SerializeToString()


def test_get_call_returns_newest_pod_when_names_collide() -> None:
    old, new = PodView("db-0", "n", (ContainerView("old"),)), PodView("db-0", "n", (ContainerView("new"),))
    answers = AnswersEncoder().encode(PodResourcesView((old, new)))
    assert answers.get[("n", "db-0")] == encode_get(new)
    assert answers.list == encode_get(old) + encode_get(new)


def test_node_without_pods_has_empty_responses() -> None:
    assert AnswersEncoder().encode(PodResourcesView()) == Answers()


@pytest.mark.long
def test_encoder_cache_drops_removed_pods() -> None:
    encoder = AnswersEncoder()
    kept = encoder.encode(PodResourcesView((PodView("kept", "n"), PodView("pod-0", "n")))).get["n", "kept"]
    gc.collect()
    before = sys.getallocatedblocks()
    for number in range(1, 500):
        answers = encoder.encode(PodResourcesView((PodView("kept", "n"), PodView(f"pod-{number}", "n"))))
        assert answers.get["n", "kept"] is kept  # not serialised again
    gc.collect()
    assert sys.getallocatedblocks() - before < 499


names = st.text(st.characters(codec="utf-8"), max_size=6)
cpusets = st.builds(CPUSet, st.integers(0, (1 << 512) - 1))
blocks = st.lists(
    st.builds(MemoryBlock, names, st.integers(0, (1 << 64) - 1), st.integers(0, (1 << 64) - 1)), max_size=3
).map(tuple)
containers = st.builds(ContainerView, names, st.sampled_from(list(ContainerKind)), cpusets, blocks)
pod_views = st.builds(PodView, names, names, st.lists(containers, max_size=3).map(tuple), cpusets, blocks)
views = st.builds(PodResourcesView, st.lists(pod_views, max_size=4).map(tuple), cpusets, blocks)


@given(st.lists(views, max_size=3))
def test_reused_encoder_matches_fresh_encoder(others: list[PodResourcesView]) -> None:
    encoder = AnswersEncoder()
    for view in (*others, *others):
        assert encoder.encode(view) == AnswersEncoder().encode(view)


@given(views)
def test_responses_round_trip_in_sorted_order(view: PodResourcesView) -> None:
    answers = AnswersEncoder().encode(view)
    listed = v1.ListPodResourcesResponse.FromString(answers.list).pod_resources
    assert [(pod.namespace, pod.name, list(pod.cpu_ids)) for pod in listed] == [
        (pod.namespace, pod.name, sorted(pod.cpus)) for pod in view.pods
    ]
    assert [[(one.name, list(one.cpu_ids), len(one.memory)) for one in pod.containers] for pod in listed] == [
        [(one.name, sorted(one.cpus), len(one.memory)) for one in pod.containers] for pod in view.pods
    ]
    assert answers.list == sort_response(v1.ListPodResourcesResponse.FromString(answers.list)).SerializeToString()
    assert list(v1.AllocatableResourcesResponse.FromString(answers.allocatable).cpu_ids) == sorted(
        view.allocatable_cpus
    )
    assert answers.get.keys() == {(pod.namespace, pod.name) for pod in view.pods}


def sort_response(message: Message) -> Message:
    """Sort the IDs and memory entries, which the kubelet returns in random order."""
    for field, value in message.ListFields():
        if field.name == "cpu_ids":
            value.sort()
        elif field.name == "memory":
            value.sort(key=lambda entry: (entry.memory_type, [node.ID for node in entry.topology.nodes], entry.size))
        elif field.message_type is not None:
            for nested in value if isinstance(value, Iterable) else [value]:
                sort_response(nested)
    return message


def responses_for_kubelet_state(node: Path, shape: Shape) -> Answers:
    """Return pinfold's responses for a captured kubelet's state, with pods in the order of the recorded List."""
    pods = [decode_pod(item) for item in json.loads((node / "pods.json").read_text())["items"]]
    grants = Grants(
        cpu_state(read_cpu_checkpoint((node / "cpu_manager_state").read_bytes())),
        memory_state(read_memory_checkpoint((node / "memory_manager_state").read_bytes())),
    )
    allocatable = v1.AllocatableResourcesResponse.FromString(
        recorded(node / "podresources-GetAllocatableResources.txt")
    )
    listed = v1.ListPodResourcesResponse.FromString(recorded(node / "podresources-List.txt")).pod_resources
    order = {(pod.namespace, pod.name): place for place, pod in enumerate(listed)}
    pods.sort(key=lambda pod: order.get((pod.namespace, pod.name), len(order)))
    return AnswersEncoder().encode(podresources_view(pods, grants, CPUSet.of(allocatable.cpu_ids), shape))


def sample_nodes() -> list[Any]:
    nodes = sorted(path.parent for path in SAMPLES.glob("*/podresources-List.txt"))
    return [pytest.param(node, shape, id=f"{node.name}-{shape}") for node in nodes for shape in Shape] or [
        pytest.param(SAMPLES, Shape.V1_36, id="absent")
    ]


@pytest.mark.shared
@pytest.mark.parametrize(("node", "shape"), sample_nodes())
def test_sorted_responses_are_byte_identical_to_real_kubelet_responses(node: Path, shape: Shape) -> None:
    answers = responses_for_kubelet_state(node, shape)
    listing = v1.ListPodResourcesResponse.FromString(recorded(node / "podresources-List.txt"))
    assert answers.list == sort_response(listing).SerializeToString()
    allocatable = v1.AllocatableResourcesResponse.FromString(
        recorded(node / "podresources-GetAllocatableResources.txt")
    )
    assert answers.allocatable == sort_response(allocatable).SerializeToString()
    found = {(pod.namespace, pod.name) for pod in listing.pod_resources}
    assert answers.get.keys() == found
    for namespace, name in found:
        path = node / f"podresources-Get-{name}.txt"
        if path.exists():
            wanted = v1.GetPodResourcesResponse.FromString(recorded(path))
            assert answers.get[(namespace, name)] == sort_response(wanted).SerializeToString()


@pytest.mark.shared
@pytest.mark.parametrize("name", ["List", "GetAllocatableResources"])
def test_proto_files_cover_all_fields_of_real_responses(shared_dir: Path, name: str) -> None:
    kinds: dict[str, type[Message]] = {
        "List": v1.ListPodResourcesResponse,
        "GetAllocatableResources": v1.AllocatableResourcesResponse,
    }
    for path in (shared_dir / "samples" / "kubelet").glob(f"*/podresources-{name}.txt"):
        assert kinds[name].FromString(recorded(path)).SerializeToString() == recorded(path)
