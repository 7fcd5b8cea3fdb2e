"""Replays `effective_requests` and `pod_qos` records: a pod's aggregated requests and its QoS class."""

from collections.abc import Mapping
from typing import Any

from pinfold.model.pod import CPU, Pod, ResourceList
from pinfold.pods.formats.pods import decode_pod
from pinfold.pods.formats.resource_lists import decode_resources
from pinfold.policies.pods.qos import container_equivalent_guaranteed, pod_qos, qos_class
from pinfold.policies.pods.requests import (
    SizingOptions,
    aggregate_container_limits,
    aggregate_container_requests,
    pod_level_limits_set,
    pod_level_requests_set,
    pod_level_resources_set,
    pod_limits,
    pod_requests,
    resize_deferred,
    resize_infeasible,
)
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.support.parsing.fields import Field
from pinfold.tools.replay.runner import Context

_BOOLEAN_OPTIONS = (
    "use_status_resources",
    "skip_pod_level_resources",
    "skip_container_level_resources",
    "exclude_overhead",
    "in_place_pod_level_resources",
)


def effective_requests(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay an `effective_requests` record.

    Return the pod's requests and limits for each entry in the record's `options`. The result also shows whether a
    resize is deferred or infeasible, and whether the pod sets pod-level resources.
    """
    pod = decode_pod(record_input["pod"])
    return {
        "results": [
            _aggregate_resources(pod, _decode_options(Field(each))) for each in record_input.get("options") or ()
        ],
        "resize_infeasible": resize_infeasible(pod),
        "resize_deferred": resize_deferred(pod),
        "pod_level_resources_set": pod_level_resources_set(pod),
        "pod_level_requests_set": pod_level_requests_set(pod),
        "pod_level_limits_set": pod_level_limits_set(pod),
    }


def _decode_options(options: Field) -> SizingOptions:
    return SizingOptions(
        **{name: bool(options.get(name).boolean()) for name in _BOOLEAN_OPTIONS},
        non_missing_container_requests=decode_resources(options.get("non_missing_container_requests")),
    )


def _aggregate_resources(pod: Pod, options: SizingOptions) -> Mapping[str, Any]:
    return {
        "aggregate_container_requests": _encode_amounts(aggregate_container_requests(pod, options)),
        "aggregate_container_limits": _encode_amounts(aggregate_container_limits(pod, options)),
        "pod_requests": _encode_amounts(pod_requests(pod, options)),
        "pod_limits": _encode_amounts(pod_limits(pod, options)),
    }


def _encode_amounts(resources: ResourceList) -> Mapping[str, Any]:
    return {
        name: {"q": str(amount), **({"milli": amount.milli_value()} if name == CPU else {"value": amount.value()})}
        for name, amount in resources.items()
    }


def qos_classes(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `pod_qos` record, and return the pod's QoS class. The PodLevelResources feature gate defaults to enabled."""
    pod = decode_pod(record_input["pod"])
    gate = bool((record_input.get("feature_gates") or {}).get("PodLevelResources", True))
    return {
        "qos": qos_class(pod, pod_level_resources=gate).value,
        "get_pod_qos": pod_qos(pod, pod_level_resources=gate).value,
        "container_equivalent_guaranteed": {
            container.name: container_equivalent_guaranteed(container) for container in pod.containers
        },
    }
