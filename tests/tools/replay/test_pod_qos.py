"""Tests for replaying `pod_qos` records."""

from typing import Any

import pytest

from pinfold.tools.replay.pods import qos_classes as replay
from pinfold.tools.replay.runner import Context
from tests.harness.shared import KUBELET, records

BOTH = {"cpu": "1", "memory": "1Gi"}


def record(gate: bool | None) -> dict[str, Any]:
    containers = [{"name": "a", "resources": {"requests": BOTH, "limits": BOTH}}]
    spec = {
        "initContainers": [{"name": "i"}],
        "containers": containers,
        "resources": {"requests": BOTH, "limits": BOTH},
    }
    pod = {"metadata": {"name": "p"}, "spec": spec, "status": {"qosClass": "BestEffort"}}
    return {"pod": pod} if gate is None else {"pod": pod, "feature_gates": {"PodLevelResources": gate}}


@pytest.mark.parametrize(("gate", "qos"), [(True, "Guaranteed"), (False, "Burstable"), (None, "Guaranteed")])
def test_replay_returns_qos_class_of_pod_and_containers(gate: bool | None, qos: str) -> None:
    assert replay(record(gate), Context()) == {
        "qos": qos,
        "get_pod_qos": "BestEffort",
        "container_equivalent_guaranteed": {"i": False, "a": True},
    }


@pytest.mark.shared
def test_recorded_qos_classes_match() -> None:
    wrong = [
        each["id"]
        for each in records(KUBELET / "pod_qos.jsonl.gz")
        if each["kind"] == "pod_qos" and replay(each["input"], Context()) != each["want"]
    ]
    assert wrong == []
