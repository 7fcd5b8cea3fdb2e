from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod
from pinfold.model.queue import Preemptibility, PriorityClass
from pinfold.parts.queues.rules.charge import ChargeOptions, pod_charge
from pinfold.parts.queues.rules.resize_admission import growth
from pinfold.parts.queues.rules.workloads import Directory, is_preemptible, pod_group_of, queue_of, slim
from pinfold.parts.queues.values import PodGroup
from tests.parts.queues.pods import pod

CLASSES = [PriorityClass("train", 50), PriorityClass("build", 100), PriorityClass("default", 75, global_default=True)]


@pytest.mark.parametrize(
    ("said", "priority_class", "classes", "preemptible"),
    [
        pytest.param(Preemptibility.PREEMPTIBLE, "build", CLASSES, True, id="explicit preemptibility wins"),
        pytest.param(Preemptibility.NON_PREEMPTIBLE, "train", CLASSES, False, id="also for the opposite value"),
        pytest.param(Preemptibility.UNSET, "train", CLASSES, True, id="below 100"),
        pytest.param(Preemptibility.UNSET, "build", CLASSES, False, id="100 or more"),
        pytest.param(Preemptibility.UNSET, "gone", CLASSES, True, id="an unknown class is the global default"),
        pytest.param(
            Preemptibility.UNSET,
            "",
            [PriorityClass("top", 1000, global_default=True)],
            False,
            id="no class uses the global default",
        ),
        pytest.param(Preemptibility.UNSET, "gone", [], True, id="50 without a global default"),
    ],
)
def test_explicit_preemptibility_overrides_priority_class(
    said: Preemptibility, priority_class: str, classes: list[PriorityClass], preemptible: bool
) -> None:
    group = PodGroup("ns", "pg", "q", priority_class, said)
    assert is_preemptible(group, Directory.of(priority_classes=classes)) is preemptible


def test_pod_takes_queue_from_pod_group_in_same_namespace() -> None:
    directory = Directory.of(pod_groups=[PodGroup("ns", "pg", "team"), PodGroup("ns", "pg", "shadowed")])
    annotated = Pod("u", "p", "ns", annotations={"pod-group-name": "pg"}, labels={"kai.scheduler/queue": "other"})
    group = pod_group_of(annotated, directory)
    assert group is not None
    assert queue_of(annotated, group) == "team"
    stranger = Pod("u", "p", "elsewhere", annotations={"pod-group-name": "pg"}, labels={"kai.scheduler/queue": "other"})
    assert pod_group_of(stranger, directory) is None
    assert queue_of(stranger, None) == "other"
    assert queue_of(stranger, None, queue_label="my/queue") == ""
    assert pod_group_of(Pod("u", "p", "ns", annotations={"pod-group-name": ""}), directory) is None


sizes = st.dictionaries(st.sampled_from(["cpu", "memory", "nvidia.com/gpu"]), st.sampled_from(["0", "1", "2", "1500m"]))
both = st.tuples(sizes, sizes)


@given(both, both, both, st.sampled_from(["", "Deferred", "Infeasible"]), st.none() | sizes, st.none() | sizes)
def test_compact_pod_copy_has_same_charge_as_original(
    spec: Any, wished: Any, actual: Any, reason: str, whole: Any, whole_actual: Any
) -> None:
    shared: dict[int, Any] = {}
    for shown in (actual, spec, actual):
        found = pod(*spec, actual=shown, reason=reason, pod_level=whole, pod_level_actual=whole_actual)
        new, kept = pod(*wished, pod_level=whole), slim(found, shared)
        options = ChargeOptions({})
        assert pod_charge(kept, Directory(), options) == pod_charge(found, Directory(), options)
        for pod_level in (True, False):
            assert growth(kept, new, pod_level=pod_level) == growth(found, new, pod_level=pod_level)


def test_identical_containers_and_statuses_are_shared_between_pods() -> None:
    shared: dict[int, Any] = {}
    one, other = (slim(pod({"cpu": "2"}, actual=({"cpu": "2"},)), shared) for _ in range(2))
    assert one.containers[0] is other.containers[0]
    assert one.status is other.status
    assert not one.status.container_statuses
