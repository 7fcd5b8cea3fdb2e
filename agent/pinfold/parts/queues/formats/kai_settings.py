"""Decodes KAI-Scheduler's settings: the SchedulingShard and Config objects of kai.scheduler/v1.

Settings are returned under KAI's names, and omitted ones have KAI's defaults. The scheduler parses most values from
strings and falls back to its default if one is invalid. Such values are reported in `remarks`.

The settings include the minimum runtimes `defaultPreemptMinRuntime` and `defaultReclaimMinRuntime`, and those of the profile
0.19. All of these are off by default.
"""

import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from pinfold.model.text.safe_text import visible
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.go_durations import duration

KAI_API = "kai.scheduler/v1"
TOPOLOGY_API = "kai.scheduler/v1alpha1"
NODE_POOL_LABEL = "kai.scheduler/node-pool"  # upstream's default; the key is configurable
DEFAULTS_CONFIG_MAP = "defaultPrioritiesConfigMap"  # a setting whose value is "namespace/name"
SINGLETON = "kai-config"  # the name of the only Config that KAI uses

_TRUE, _FALSE = ("1", "t", "T", "TRUE", "true", "True"), ("0", "f", "F", "FALSE", "false", "False")

ACTIONS = ("allocate", "consolidation", "reclaim", "preempt", "stalegangeviction")  # in execution order


@dataclass(frozen=True, slots=True)
class WorkloadKindDefaults:
    """The default priority class and preemptibility that KAI's pod grouper assigns to one workload kind."""

    priority_class: str = ""
    preemptibility: str = ""


@dataclass(frozen=True, slots=True)
class Shard:
    """A SchedulingShard: a partition of the cluster with its own scheduler."""

    name: str
    partition: str = ""  # the node pool label value of its nodes, queues and pod groups; "" selects unlabelled ones
    settings: Mapping[str, object] = frozendict()  # explicit settings, by KAI's names
    remarks: tuple[tuple[str, str], ...] = ()  # (key, warning) for each unknown key or invalid value


def _parse_boolean(text: str) -> bool | None:
    return True if text in _TRUE else False if text in _FALSE else None


def _parse_number(text: str) -> float | None:
    try:
        found = float(text)
    except ValueError:
        return None
    return found if math.isfinite(found) else None


def _parse_reclaim_resolve_method(text: str) -> str | None:
    return text if text in ("lca", "queue") else None


type _Parser = Callable[[str], object]  # returns None for an invalid value
_ARGUMENTS: Mapping[str, Mapping[str, _Parser]] = frozendict(  # the plugin arguments that affect queues
    proportion={
        "kValue": _parse_number,
        "relcaimerSaturationMultiplier": _parse_number,
        "queuePriorityInQuotaReclaim": _parse_boolean,
        "steadyFairShareReclaim": _parse_boolean,
    },
    minruntime={
        "defaultPreemptMinRuntime": duration,
        "defaultReclaimMinRuntime": duration,
        "reclaimResolveMethod": _parse_reclaim_resolve_method,
    },
)
_FLAGS: Mapping[str, tuple[str, _Parser]] = frozendict(
    {  # scheduler flag -> (setting name, parser)
        "scheduler-name": ("schedulerName", str),
        "queue-label-key": ("queueLabelKey", str),
        "nodepool-label-key": ("nodePoolLabelKey", str),
        "restrict-node-scheduling": ("restrict-node-scheduling", _parse_boolean),
        "cpu-worker-node-label-key": ("cpu-worker-node-label-key", str),
        "gpu-worker-node-label-key": ("gpu-worker-node-label-key", str),
        "full-hierarchy-fairness": ("full-hierarchy-fairness", _parse_boolean),
        "allow-consolidating-reclaim": ("allow-consolidating-reclaim", _parse_boolean),
        "use-scheduling-signatures": ("use-scheduling-signatures", _parse_boolean),
        "deferred-resize-preemption": ("deferred-resize-preemption", _parse_boolean),
        "max-consolidation-preemptees": ("max-consolidation-preemptees", _parse_number),
        "default-staleness-grace-period": ("default-staleness-grace-period", duration),
    }
)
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
    """Decode the spec of a SchedulingShard. Plugin arguments take precedence over the equivalent top-level fields.

    Raises FieldError if a field has the wrong type.
    """
    remarks: list[tuple[str, str]] = []
    arguments = dict(_collect_plugin_arguments(spec))
    settings: dict[str, object] = {}
    for plugin, known in _ARGUMENTS.items():
        settings |= _parse_settings(f"argument of the plugin {plugin}", arguments[plugin], known, remarks)
    flags = {key: _setting_as_string(each) for key, each in spec.get("args").entries()}
    readers = {key: reader for key, (_, reader) in _FLAGS.items()}
    found = _parse_settings("flag", {key: text for key, text in flags.items() if key in _FLAGS}, readers, remarks)
    settings |= {_FLAGS[key][0]: value for key, value in found.items()}
    if (actions := _list_enabled_actions(spec)) != ACTIONS:
        settings["actions"] = actions
    if spread := _find_spread_strategy_resources(spec):
        settings["placementStrategy"] = spread
    if off := frozenset(key for key, each in spec.get("plugins").entries() if _is_disabled(each)):
        settings["plugins"] = off
    if spec.get("plugins").get("numa").get("enabled").boolean():
        settings["plugins.numa"] = True
    if spec.get("usageDBConfig").present:
        settings["usageDBConfig"] = True
    if spec.get("queueDepthPerAction").present:
        settings["queueDepthPerAction"] = True
    remarks += [
        (key, _describe_unknown_key("key", key, _SHARD_KEYS)) for key, _ in spec.entries() if key not in _SHARD_KEYS
    ]
    partition = flags.get("partition-label-value", spec.get("partitionLabelValue").text())
    return Shard(name, partition, settings, tuple((key, f"SchedulingShard {name}: {text}") for key, text in remarks))


def _collect_plugin_arguments(spec: Field) -> Iterator[tuple[str, dict[str, str]]]:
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
        entries: Iterable[tuple[str, Field]] = given.entries() if given.present else fields.items()
        yield plugin, {key: _setting_as_string(each) for key, each in entries if each.present}


def _parse_settings(
    setting_kind: str, raw_values: Mapping[str, str], parsers: Mapping[str, _Parser], warnings: list[tuple[str, str]]
) -> dict[str, object]:
    found: dict[str, object] = {}
    for key, text in raw_values.items():
        if key not in parsers:
            warnings.append((key, _describe_unknown_key(setting_kind, key, parsers)))
        elif (value := parsers[key](text)) is None:
            warnings.append((key, f"{key}: {visible(text)[:60]!r} is invalid, so KAI-Scheduler uses its default"))
        else:
            found[key] = value
    return found


def _describe_unknown_key(setting_kind: str, key: str, known_keys: Iterable[str]) -> str:
    similar = get_close_matches(key, list(known_keys), 1)
    return f"{visible(key)[:80]} is not a known {setting_kind}" + (f"; did you mean {similar[0]}?" if similar else "")


def _setting_as_string(field: Field) -> str:
    """Return a setting as a string. Unquoted booleans and numbers are converted, although KAI's schema requires strings."""
    if isinstance(field.value, bool):
        return "true" if field.value else "false"
    return f"{field.value:g}" if isinstance(field.value, int | float) else field.text()


def _is_disabled(entry: Field) -> bool:
    return entry.get("enabled").boolean() is False


def _find_spread_strategy_resources(spec: Field) -> tuple[str, ...]:
    """Return the resources for which KAI-Scheduler spreads pods across nodes instead of bin packing them."""
    return tuple(name for name in ("cpu", "gpu") if spec.get("placementStrategy").get(name).text() == "spread")


def _list_enabled_actions(spec: Field) -> Sequence[str]:
    """Return the enabled KAI-Scheduler actions in execution order.

    With the `spread` placement strategy, the consolidation action is disabled by default.
    """
    priorities = {name: 100 * (len(ACTIONS) - number) for number, name in enumerate(ACTIONS)}
    off = {"consolidation"} if _find_spread_strategy_resources(spec) else set[str]()
    for name, entry in spec.get("actions").entries():
        if (enabled := entry.get("enabled").boolean()) is not None:
            (off.discard if enabled else off.add)(name)
        if (priority := entry.get("priority").wide_integer()) is not None:
            priorities[name] = priority
    return tuple(sorted((name for name in ACTIONS if name not in off), key=lambda name: -priorities[name]))


def decode_config(spec: Field) -> Mapping[str, object]:
    """Decode the settings of a KAI Config that affect queues. Raises FieldError if a field has the wrong type."""
    whole, resize = spec.get("global"), spec.get("admission").get("inPlacePodResize")
    found: dict[str, object] = {
        key: whole.get(key).text() or None for key in ("schedulerName", "queueLabelKey", "nodePoolLabelKey")
    }
    found |= {key: resize.get(key).boolean() for key in ("validateQuota", "blockUpsizeOnBoundedQueues")}
    found["metricsNamespace"] = spec.get("queueController").get("metricsNamespace").text() or None
    grouper = spec.get("podGrouper").get("args")
    found["gangScheduleDeployment"] = grouper.get("gangScheduleDeployment").boolean()
    config_map = [grouper.get(f"{DEFAULTS_CONFIG_MAP}{key}").text() for key in ("Namespace", "Name")]
    found[DEFAULTS_CONFIG_MAP] = "/".join(config_map) if all(config_map) else None
    return {key: value for key, value in found.items() if value is not None}


def decode_workload_defaults(text: str) -> Mapping[str, WorkloadKindDefaults]:
    """Parse the default priority class and preemptibility of each workload kind, keyed by "Kind.group" or "Kind".

    text: the `data.types` field of the ConfigMap that KAI's pod grouper reads.

    Raises FieldError if the text is invalid.
    """
    try:
        entries = Field(json.loads(text), "data.types")
    except (ValueError, RecursionError) as error:
        raise FieldError("data.types", f"is not JSON: {error}") from error
    found: dict[str, WorkloadKindDefaults] = {}
    for entry in entries.elements():
        kind, group, *values = (
            entry.get(key).text() for key in ("typeName", "group", "priorityName", "preemptibility")
        )
        found[f"{kind}.{group}" if group else kind] = WorkloadKindDefaults(*values)
    return found
