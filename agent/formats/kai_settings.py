"""KAI-Scheduler's own settings as JSON -> values: SchedulingShard and Config of kai.scheduler/v1.

Each setting that an object makes stands under its name there; what is left out has KAI's default. The scheduler reads most values
as text, and takes its default for one that it cannot read, which `remarks` name.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches

from agent.formats.fields import Field, FieldError
from agent.formats.go_durations import duration
from agent.formats.safe_text import visible

KAI_API = "kai.scheduler/v1"
TOPOLOGY_API = "kai.scheduler/v1alpha1"
NODE_POOL_LABEL = "kai.scheduler/node-pool"  # the default of upstream's configurable key
DEFAULTS_CONFIG_MAP = "defaultPrioritiesConfigMap"  # the setting that names it, as "namespace/name"
SINGLETON = "kai-config"  # the one Config that counts

_MAX_TEXT = 4096
_MAX_ENTRIES = 5000
_TRUE, _FALSE = ("1", "t", "T", "TRUE", "true", "True"), ("0", "f", "F", "FALSE", "false", "False")

ACTIONS = ("allocate", "consolidation", "reclaim", "preempt", "stalegangeviction")  # in the order in which they run


@dataclass(frozen=True, slots=True)
class KindDefaults:
    """What the pod grouper assigns to workloads of one kind that specify nothing themselves."""

    priority_class: str = ""
    preemptibility: str = ""


@dataclass(frozen=True, slots=True)
class Shard:
    """A part of the cluster that a scheduler of its own divides."""

    name: str
    partition: str = ""  # of the label of its nodes, queues and pod groups; "": those that have no such label
    settings: Mapping[str, object] = field(default_factory=dict)  # that it makes, by KAI's names
    remarks: tuple[tuple[str, str], ...] = ()  # keys that mean nothing or cannot be read, and what to say about each


def _boolean(text: str) -> bool | None:
    return True if text in _TRUE else False if text in _FALSE else None


def _number(text: str) -> float | None:
    try:
        found = float(text)
    except ValueError:
        return None
    return found if math.isfinite(found) else None


def _method(text: str) -> str | None:
    return text if text in ("lca", "queue") else None


_Read = Callable[[str], object]  # None where it is no such value
_ARGUMENTS: Mapping[str, Mapping[str, _Read]] = {  # of plugins, as far as they matter to queues
    "proportion": {
        "kValue": _number,
        "relcaimerSaturationMultiplier": _number,
        "queuePriorityInQuotaReclaim": _boolean,
        "steadyFairShareReclaim": _boolean,
    },
    "minruntime": {
        "defaultPreemptMinRuntime": duration,
        "defaultReclaimMinRuntime": duration,
        "reclaimResolveMethod": _method,
    },
}
_FLAGS: Mapping[str, tuple[str, _Read]] = {  # of the scheduler, with the names under which they are kept
    "scheduler-name": ("schedulerName", str),
    "queue-label-key": ("queueLabelKey", str),
    "nodepool-label-key": ("nodePoolLabelKey", str),
    "restrict-node-scheduling": ("restrict-node-scheduling", _boolean),
    "cpu-worker-node-label-key": ("cpu-worker-node-label-key", str),
    "gpu-worker-node-label-key": ("gpu-worker-node-label-key", str),
    "full-hierarchy-fairness": ("full-hierarchy-fairness", _boolean),
    "allow-consolidating-reclaim": ("allow-consolidating-reclaim", _boolean),
    "use-scheduling-signatures": ("use-scheduling-signatures", _boolean),
    "deferred-resize-preemption": ("deferred-resize-preemption", _boolean),
    "max-consolidation-preemptees": ("max-consolidation-preemptees", _number),
    "default-staleness-grace-period": ("default-staleness-grace-period", duration),
}
_SHARD_KEYS = (
    "args",
    "actions",
    "goMemLimit",
    "goMemLimitRatio",
    "kValue",
    "minRuntime",
    "partitionLabelValue",
    "placementStrategy",
    "plugins",
    "queueDepthPerAction",
    "scenarioSearchBudgets",
    "usageDBConfig",
)


def decode_shard(name: str, spec: Field) -> Shard:
    """Raises FieldError for a wrong type. Arguments of a plugin replace what the shard's own fields say about it."""
    remarks: list[tuple[str, str]] = []
    arguments = dict(_plugin_arguments(spec))
    settings: dict[str, object] = {}
    for plugin, known in _ARGUMENTS.items():
        settings |= _read(f"argument of the plugin {plugin}", arguments[plugin], known, remarks)
    flags = {key: _text(each) for key, each in spec.get("args").entries(_MAX_ENTRIES)}
    readers = {key: reader for key, (_, reader) in _FLAGS.items()}
    found = _read("flag", {key: text for key, text in flags.items() if key in _FLAGS}, readers, remarks)
    settings |= {_FLAGS[key][0]: value for key, value in found.items()}
    if (actions := _actions(spec)) != ACTIONS:
        settings["actions"] = actions
    if spread := _spread(spec):
        settings["placementStrategy"] = spread
    if off := frozenset(key for key, each in spec.get("plugins").entries(_MAX_ENTRIES) if _is_off(each)):
        settings["plugins"] = off
    if spec.get("plugins").get("numa").get("enabled").boolean():
        settings["plugins.numa"] = True
    if spec.get("usageDBConfig").present:
        settings["usageDBConfig"] = True
    if spec.get("queueDepthPerAction").present:
        settings["queueDepthPerAction"] = True
    remarks += [
        (key, _unknown("key", key, _SHARD_KEYS)) for key, _ in spec.entries(_MAX_ENTRIES) if key not in _SHARD_KEYS
    ]
    partition = flags.get("partition-label-value", spec.get("partitionLabelValue").text(_MAX_TEXT))
    return Shard(name, partition, settings, tuple((key, f"SchedulingShard {name}: {text}") for key, text in remarks))


def _plugin_arguments(spec: Field) -> Iterator[tuple[str, dict[str, str]]]:
    runtimes = spec.get("minRuntime")
    own = {
        "proportion": {"kValue": spec.get("kValue")},
        "minruntime": {
            "defaultPreemptMinRuntime": runtimes.get("preemptMinRuntime"),
            "defaultReclaimMinRuntime": runtimes.get("reclaimMinRuntime"),
        },
    }
    for plugin, fields in own.items():
        given = spec.get("plugins").get(plugin).get("arguments")
        entries: Iterable[tuple[str, Field]] = given.entries(_MAX_ENTRIES) if given.present else fields.items()
        yield plugin, {key: _text(each) for key, each in entries if each.present}


def _read(
    what: str, texts: Mapping[str, str], known: Mapping[str, _Read], remarks: list[tuple[str, str]]
) -> dict[str, object]:
    found: dict[str, object] = {}
    for key, text in texts.items():
        if key not in known:
            remarks.append((key, _unknown(what, key, known)))
        elif (value := known[key](text)) is None:
            remarks.append((key, f"{key}: {visible(text)[:60]!r} cannot be read, so KAI-Scheduler takes its default"))
        else:
            found[key] = value
    return found


def _unknown(what: str, key: str, known: Iterable[str]) -> str:
    similar = get_close_matches(key, list(known), 1)
    return f"{visible(key)[:80]} is no known {what}" + (f"; did you mean {similar[0]}?" if similar else "")


def _text(field: Field) -> str:
    """Values are text in KAI's schema; people write them plain too."""
    if isinstance(field.value, bool):
        return "true" if field.value else "false"
    return f"{field.value:g}" if isinstance(field.value, int | float) else field.text(_MAX_TEXT)


def _is_off(entry: Field) -> bool:
    return entry.get("enabled").boolean() is False


def _spread(spec: Field) -> tuple[str, ...]:
    """The resources by which pods are spread over nodes instead of packed."""
    return tuple(name for name in ("cpu", "gpu") if spec.get("placementStrategy").get(name).text(_MAX_TEXT) == "spread")


def _actions(spec: Field) -> Sequence[str]:
    """In the order in which the scheduler runs them. Placement that spreads pods leaves consolidation out."""
    priorities = {name: 100 * (len(ACTIONS) - number) for number, name in enumerate(ACTIONS)}
    off = {"consolidation"} if _spread(spec) else set[str]()
    for name, entry in spec.get("actions").entries(_MAX_ENTRIES):
        if (enabled := entry.get("enabled").boolean()) is not None:
            (off.discard if enabled else off.add)(name)
        if (priority := entry.get("priority").integer()) is not None:
            priorities[name] = priority
    return tuple(sorted((name for name in ACTIONS if name not in off), key=lambda name: -priorities[name]))


def decode_config(spec: Field) -> Mapping[str, object]:
    """The settings of a Config that matter to queues. Raises FieldError for a wrong type."""
    whole, resize = spec.get("global"), spec.get("admission").get("inPlacePodResize")
    found: dict[str, object] = {
        key: whole.get(key).text(_MAX_TEXT) or None for key in ("schedulerName", "queueLabelKey", "nodePoolLabelKey")
    }
    found |= {key: resize.get(key).boolean() for key in ("validateQuota", "blockUpsizeOnBoundedQueues")}
    found["metricsNamespace"] = spec.get("queueController").get("metricsNamespace").text(_MAX_TEXT) or None
    grouper = spec.get("podGrouper").get("args")
    found["gangScheduleDeployment"] = grouper.get("gangScheduleDeployment").boolean()
    config_map = [grouper.get(f"{DEFAULTS_CONFIG_MAP}{key}").text(_MAX_TEXT) for key in ("Namespace", "Name")]
    found[DEFAULTS_CONFIG_MAP] = "/".join(config_map) if all(config_map) else None
    return {key: value for key, value in found.items() if value is not None}


def decode_kind_defaults(text: str) -> Mapping[str, KindDefaults]:
    """Parse `data.types` of the pod grouper's ConfigMap, by "Kind.group" or "Kind". Raises FieldError."""
    try:
        entries = Field(json.loads(text), "data.types")
    except (ValueError, RecursionError) as error:
        raise FieldError("data.types", f"is not JSON: {error}") from error
    found: dict[str, KindDefaults] = {}
    for entry in entries.elements(_MAX_ENTRIES):
        kind, group, *values = (
            entry.get(key).text(_MAX_TEXT) for key in ("typeName", "group", "priorityName", "preemptibility")
        )
        found[f"{kind}.{group}" if group else kind] = KindDefaults(*values)
    return found
