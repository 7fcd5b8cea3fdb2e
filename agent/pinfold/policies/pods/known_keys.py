"""The keys of labels and annotations that pinfold reads or writes, and which of them a user has meant by a similar key."""

from dataclasses import dataclass, replace
from enum import StrEnum
from functools import lru_cache

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION
from pinfold.model.pod import (
    CPU_PREFERENCES,
    HIDE_HYPERTHREADS,
    LOAD_BALANCING,
    PREFER_ISOLATED,
)
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL
from pinfold.model.text.spelling import SEPARATORS, is_similar
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.policies.pods import kai
from pinfold.policies.pods.host_workloads import UNIT_ANNOTATION

UNPLACED = "pinfold.dev/unplaced"
TOLERATE_MISSING = "pinfold.dev/tolerate-missing"
NODE_POOL_LABEL = "kai.scheduler/node-pool"
SCHEDULER_NAME_FIELD = "schedulerName"


class Place(StrEnum):
    """Where a key has an effect. The first three are fields of a pod."""

    LABEL = "metadata.labels"
    ANNOTATION = "metadata.annotations"
    NODE_SELECTOR = "spec.nodeSelector"
    RESOURCE = "resources.limits"
    SPEC = "spec"
    NAMESPACE = "namespace"


@dataclass(frozen=True, slots=True)
class KnownKey:
    """A key that users write."""

    key: str
    place: Place
    is_distinctive: bool = False  # no other program uses its name, so the name is recognized after any prefix
    on_workload: bool = False  # KAI-Scheduler also reads it from the pod's owner
    has_suffix: bool = False  # "/pod" or a container may follow
    aliases: tuple[str, ...] = ()  # other words for its name


_KEYS = (
    KnownKey(CPU_PREFERENCES, Place.ANNOTATION, is_distinctive=True, aliases=("preferences", "prefer", "cpu-prefs")),
    KnownKey(UNPLACED, Place.ANNOTATION, is_distinctive=True),
    KnownKey(TOLERATE_MISSING, Place.ANNOTATION, is_distinctive=True),
    KnownKey(UNIT_ANNOTATION, Place.ANNOTATION),
    KnownKey(CPU_TOKENS, Place.RESOURCE, is_distinctive=True, aliases=("cpus", "cpu-tokens")),
    KnownKey("pinfold/enabled", Place.NODE_SELECTOR),
    KnownKey("pinfold/pool", Place.NODE_SELECTOR),
    KnownKey("pinfold/scheduler", Place.NAMESPACE),
    KnownKey("pinfold/align-devices", Place.NAMESPACE, is_distinctive=True),
    KnownKey(SCHEDULER_NAME_FIELD, Place.SPEC),
    KnownKey(HIDE_HYPERTHREADS, Place.ANNOTATION, is_distinctive=True, has_suffix=True),
    KnownKey(PREFER_ISOLATED, Place.ANNOTATION, is_distinctive=True, has_suffix=True),
    KnownKey(LOAD_BALANCING, Place.ANNOTATION, is_distinctive=True, has_suffix=True),
    KnownKey(kai.PREEMPTIBILITY_LABEL, Place.LABEL, is_distinctive=True, on_workload=True, aliases=("preemptible",)),
    KnownKey(kai.PRIORITY_CLASS_LABEL, Place.LABEL, on_workload=True, aliases=("priority-class",)),
    KnownKey(NODE_POOL_LABEL, Place.LABEL, on_workload=True),
    KnownKey("kai.scheduler/subgroup-name", Place.LABEL),
    KnownKey("kai.scheduler/task-priority", Place.LABEL),
    KnownKey(POD_GROUP_ANNOTATION, Place.ANNOTATION, aliases=("pod-group",)),
    *(KnownKey(key, Place.ANNOTATION) for key in (kai.FRACTION, kai.MEMORY_MIB, kai.DEVICES)),
    *(
        KnownKey(f"kai.scheduler/{name}", Place.ANNOTATION, on_workload=True)
        for name in (
            *("batch-min-member", "skip-podgrouper", "preemption-delay", "staleness-grace-period"),
            *("topology", "topology-required-placement", "topology-preferred-placement"),
        )
    ),
)
_QUEUE = KnownKey(QUEUE_LABEL, Place.LABEL, on_workload=True, aliases=("queue-name",))
# What the agent, the scheduler extender and the chart write on pods and workloads.
WRITTEN_KEYS = frozenset(
    {
        *(STATUS_ANNOTATION, NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION),
        *("pinfold.dev/room-found", "pinfold.dev/exclusive-cpus-added", "pinfold.dev/pool"),
        *("pinfold.dev/config", "pinfold.dev/config-checksum", "pinfold.dev/template-hash"),
    }
)
_OWN_PREFIXES = ("pinfold.dev/", "pinfold/")
_RELATED_PREFIXES = ("pinfolddev", "pinfold", "kaischeduler", "schedulerkai", "runai", "schedulingrunai")
_MAX_KEY = 128  # much longer than any of ours


@lru_cache(maxsize=8)
def list_known_keys(queue_label: str) -> tuple[KnownKey, ...]:
    """Return the keys that users write. queue_label: the configured label that names a pod's queue."""
    return (*_KEYS, replace(_QUEUE, key=queue_label))


def has_own_prefix(key: str) -> bool:
    """Return whether only pinfold can give this key a meaning."""
    return key.startswith(_OWN_PREFIXES)


def find_meant_key(key: str, queue_label: str = QUEUE_LABEL) -> KnownKey | None:
    """Return the known key that this one is or resembles, with its suffix; None if it belongs to another program.

    >>> find_meant_key("pinfold/cpuPreferences").key
    'pinfold.dev/cpu-preferences'
    >>> find_meant_key("kueue.x-k8s.io/queue-name")
    """
    return _find_meant_key(key, queue_label) if len(key) <= _MAX_KEY else None


@lru_cache(maxsize=2048)  # the pods of a node share most of their keys
def _find_meant_key(key: str, queue_label: str) -> KnownKey | None:
    known_keys = list_known_keys(queue_label)
    for known in known_keys:
        if key == known.key:
            return known
    prefix, _, name = key.rpartition("/")
    stem, _, suffix = key.partition("/")
    is_related = _is_related_prefix(prefix)
    for known in known_keys:
        if known.has_suffix and suffix and _resembles_domain(stem, known):
            return replace(known, key=f"{known.key}/{suffix}")
        if is_similar(key, known.key) or _resembles_name(name, known, is_related=is_related):
            return known
    if is_similar(key, QUEUE_LABEL) or _resembles_name(name, _QUEUE, is_related=is_related):
        return known_keys[-1]  # it resembles the default, but another label is configured
    return None


def _resembles_name(name: str, known: KnownKey, *, is_related: bool) -> bool:
    """is_related: the name follows a prefix that suggests pinfold or KAI-Scheduler."""
    if known.has_suffix:
        return _resembles_domain(name, known)
    names = (known.key.rpartition("/")[2], *(known.aliases if is_related else ()))
    return (is_related or known.is_distinctive) and any(is_similar(name, each) for each in names)


def _resembles_domain(text: str, known: KnownKey) -> bool:
    """Compare with a key such as cpu-load-balancing.crio.io, whose name is the first part of a domain."""
    return is_similar(text, known.key) or is_similar(text.partition(".")[0], known.key.partition(".")[0])


def _is_related_prefix(prefix: str) -> bool:
    words = SEPARATORS.split(prefix.lower())
    return "pinfold" in words or "kai" in words or any(is_similar(prefix, known) for known in _RELATED_PREFIXES)
