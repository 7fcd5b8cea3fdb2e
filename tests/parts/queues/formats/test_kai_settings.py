from typing import Any

import pytest

from pinfold.parts.queues.formats.kai_settings import Shard, decode_config, decode_shard
from pinfold.support.parsing.fields import Field, FieldError


def shard(**spec: Any) -> Shard:
    return decode_shard("a", Field(spec))


def test_shard_without_settings_uses_kai_defaults() -> None:
    assert shard() == Shard("a")
    assert shard(partitionLabelValue="pool-1").partition == "pool-1"


def test_plugin_arguments_override_shard_fields() -> None:
    own = {"kValue": 0.5, "minRuntime": {"preemptMinRuntime": "5m", "reclaimMinRuntime": "1h30m"}}
    assert shard(**own).settings == {"kValue": 0.5, "defaultPreemptMinRuntime": 300, "defaultReclaimMinRuntime": 5400}
    arguments = {"proportion": {"arguments": {"steadyFairShareReclaim": "true"}}}
    assert shard(kValue=0.5, plugins=arguments).settings == {"steadyFairShareReclaim": True}  # KAI's kValue is 1 then
    assert shard(kValue=0.5, plugins={"proportion": {"priority": 5}}).settings == {"kValue": 0.5}


def test_scheduler_flags_override_shard_fields() -> None:
    found = shard(partitionLabelValue="a", args={"partition-label-value": "b", "scheduler-name": "kai-b", "v": "6"})
    assert (found.partition, found.settings) == ("b", {"schedulerName": "kai-b"})


@pytest.mark.parametrize(
    ("spec", "actions"),
    [
        ({"placementStrategy": {"gpu": "spread"}}, ("allocate", "reclaim", "preempt", "stalegangeviction")),
        ({"actions": {"preempt": {"enabled": False}, "reclaim": {"priority": 450}}},
         ("allocate", "reclaim", "consolidation", "stalegangeviction")),
        ({"placementStrategy": {"cpu": "spread"}, "actions": {"consolidation": {"enabled": True}}}, None),
    ],
)  # fmt: skip
def test_actions_are_ordered_by_priority(spec: dict[str, Any], actions: object) -> None:
    assert shard(**spec).settings.get("actions") == actions


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ({"partitionlabelvalue": "x"}, "did you mean partitionLabelValue?"),
        ({"plugins": {"proportion": {"arguments": {"queuePriorityInQuotaReclam": "true"}}}},
         "did you mean queuePriorityInQuotaReclaim?"),
        ({"plugins": {"proportion": {"arguments": {"queuePriorityInQuotaReclaim": "yes"}}}}, "'yes' is invalid"),
        ({"minRuntime": {"preemptMinRuntime": "5 minutes"}}, "KAI-Scheduler uses its default"),
    ],
)  # fmt: skip
def test_unknown_and_invalid_settings_are_reported_and_ignored(spec: dict[str, Any], said: str) -> None:
    found = shard(**spec)
    assert found.settings == {}
    ((_, text),) = found.remarks
    assert said in text


def test_decodes_queue_settings_from_kai_config() -> None:
    spec = {
        "global": {"schedulerName": "kai", "nodePoolLabelKey": "pool", "replicaCount": 2},
        "admission": {"inPlacePodResize": {"validateQuota": False}},
        "queueController": {"metricsNamespace": "q"},
    }
    assert decode_config(Field(spec)) == {
        "schedulerName": "kai",
        "nodePoolLabelKey": "pool",
        "validateQuota": False,
        "metricsNamespace": "q",
    }
    with pytest.raises(FieldError, match="validateQuota"):
        decode_config(Field({"admission": {"inPlacePodResize": {"validateQuota": "false"}}}))
