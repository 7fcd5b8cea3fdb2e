"""The QueueUsage document: past usage by queue, which KAI-Scheduler reads from Prometheus and pinfold from a file.

    apiVersion: pinfold.dev/v1
    kind: QueueUsage
    queues:
      vision: {gpu: 0.24, cpu: 0.1}

Each number is the fraction of the cluster's capacity that the queue used during the usage window, with its descendants.
A parent's usage defaults to the sum of its children.
A queue's effective weight is `max(0, w + k * (w - usage))`, where `w` is its share of the over-quota weights of the siblings with
the same priority, and `k` is the kValue. An unknown queue is an error with `--usage`, and a note otherwise.
Source of the unit: KAI-Scheduler pkg/scheduler/cache/usagedb/prometheus.
"""

from collections.abc import Mapping

from pinfold.parts.queues.values import RESOURCES, ResourceQuantities
from pinfold.support.parsing.fields import Field, FieldError

USAGE_API = "pinfold.dev/v1"
USAGE_KIND = "QueueUsage"
USAGE_HINT = f"write apiVersion: {USAGE_API}, kind: {USAGE_KIND} and queues: {{NAME: {{gpu: 0.25}}}}"

_KEYS = frozenset({"apiVersion", "kind", "metadata", "queues"})
_FRACTION_HINT = "write a fraction of the cluster's capacity, such as 0.24 for 24 of 100 available GPU hours"


def decode_usage(document: object) -> Mapping[str, ResourceQuantities]:
    """Decode a QueueUsage document into each queue's past resource usage. An omitted resource counts as 0.

    Raises FieldError if the document is invalid. The error's path identifies the queue and the resource.
    """
    root = Field(document)
    try:
        for key, expected in (("apiVersion", USAGE_API), ("kind", USAGE_KIND)):
            if root[key].text() != expected:
                raise root[key].error(f"must be {expected}")
        root.only(_KEYS)
        queues = list(root["queues"].entries())
    except FieldError as error:
        raise FieldError(error.path, error.why, hint=USAGE_HINT) from error
    return {name: _decode_fractions(each) for name, each in queues}


def _decode_fractions(queue: Field) -> ResourceQuantities:
    if not isinstance(queue.value, dict):
        raise queue.error("must be an object", hint="write one fraction per resource: {gpu: 0.25}")
    for name, each in queue.entries():
        if name not in RESOURCES:
            raise each.error("is not a queue resource", hint="write cpu, memory or gpu")
    return ResourceQuantities(*(_decode_fraction(queue.get(resource)) for resource in RESOURCES))


def _decode_fraction(field: Field) -> float:
    value = field.value if field.present else 0
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise field.error(f"must be a number from 0 to 1, not {value!r:.40}", hint=_FRACTION_HINT)
    return float(value)
