"""The kubelet feature gates that affect allocation decisions.

TopologyManagerPolicyAlphaOptions and TopologyManagerPolicyBetaOptions have no effect: all topology options of 1.36
are stable.

pinfold does not follow these features, which are off by default in Kubernetes:

* From 1.37, `align-by-socket` keeps `distribute-cpus-across-numa` within a socket. With the topology policy `none`, pinfold can
  cross sockets; `best-effort` prevents that.
* From 1.37, the scheduler can preempt pods for a deferred resize. It preempts nothing for a resize that waits only in pinfold.
  `pinfold status` shows such a resize, and the pod can be evicted (`pinfold docs resize`).
* Reports and queues omit CPU that comes from a resource claim (`DRANodeAllocatableResources`) instead of `resources`.
* pinfold ignores `scaleDownGracePeriodSeconds` of 1.38, so a workload must reduce its threads before a decrease.
* pinfold rejects `limits.swap` of 1.38 in the manifests that it is given. The kubelet's pods are pinned as usual.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields

from pinfold.errors import BadInputError
from pinfold.model.versions import is_version_at_least

_NAMES: Mapping[str, str] = frozendict(
    pod_level_resources="PodLevelResources",
    pod_level_resource_managers="PodLevelResourceManagers",
    pod_level_resources_fix_defaulting="PodLevelResourcesFixDefaulting",
    pod_level_resources_fix_qos_class="PodLevelResourcesFixKubeletQOSClass",
    cpu_manager_policy_alpha_options="CPUManagerPolicyAlphaOptions",
    cpu_manager_policy_beta_options="CPUManagerPolicyBetaOptions",
    disable_cpu_quota_with_exclusive_cpus="DisableCPUQuotaWithExclusiveCPUs",
    in_place_pod_vertical_scaling="InPlacePodVerticalScaling",
    in_place_pod_level_resources_vertical_scaling="InPlacePodLevelResourcesVerticalScaling",
    in_place_pod_vertical_scaling_exclusive_cpus="InPlacePodVerticalScalingExclusiveCPUs",
    in_place_pod_vertical_scaling_exclusive_memory="InPlacePodVerticalScalingExclusiveMemory",
)


_MANAGERS = _NAMES["pod_level_resource_managers"]
_ON_SINCE_1_37 = ("PodLevelResourcesFixDefaulting", "PodLevelResourcesFixKubeletQOSClass")
_ALPHA = frozenset(
    {
        "CPUManagerPolicyAlphaOptions",
        "InPlacePodVerticalScalingExclusiveCPUs",
        "InPlacePodVerticalScalingExclusiveMemory",
    }
)
_BETA = frozenset(
    {
        "PodLevelResources",
        "CPUManagerPolicyBetaOptions",
        "InPlacePodLevelResourcesVerticalScaling",
    }
)
ALL_ALPHA, ALL_BETA = "AllAlpha", "AllBeta"


def known_gates() -> frozenset[str]:
    """Return the names of the feature gates that pinfold uses, plus AllAlpha and AllBeta."""
    return frozenset({*_NAMES.values(), ALL_ALPHA, ALL_BETA})


def similar_gates_pattern() -> str:
    """Return a regular expression that matches the names of `known_gates` and their likely misspellings.

    It allows any case, separators, a missing or extra plural, and a typo in one word. The other Kubernetes gates differ
    by whole words, so no list of them is needed. This is a regular expression so that the Helm chart's schema can use it too.
    """
    variants = []
    for gate in sorted(known_gates()):
        words = [word.lower().removesuffix("s") for word in re.findall(r"CPUs?|QOS|[A-Z][a-z]+", gate)]
        for index, word in enumerate(words):
            kept = (len(word) - 1) // 2  # a typo leaves the start or the end of the word intact
            rest = f".{{{len(word) - kept - 1},{len(word) - kept + 1}}}"
            typo = f"({word[:kept]}{rest}|{rest}{word[len(word) - kept :]})"
            variants.append("s?[-_]?".join([*words[:index], typo, *words[index + 1 :]]) + "s?")
    return f"(?i)^({'|'.join(variants)})$"


class FeatureGateError(BadInputError):
    """The configured feature gates conflict."""


@dataclass(frozen=True, slots=True)
class FeatureGates:
    """The state of each feature gate. The defaults are those of Kubernetes 1.36."""

    pod_level_resources: bool = True
    pod_level_resource_managers: bool = False
    cpu_manager_policy_alpha_options: bool = False
    cpu_manager_policy_beta_options: bool = True
    disable_cpu_quota_with_exclusive_cpus: bool = True
    in_place_pod_vertical_scaling: bool = True
    in_place_pod_level_resources_vertical_scaling: bool = True
    in_place_pod_vertical_scaling_exclusive_cpus: bool = False
    in_place_pod_vertical_scaling_exclusive_memory: bool = False
    pod_level_resources_fix_defaulting: bool = False
    pod_level_resources_fix_qos_class: bool = False

    @classmethod
    def of(cls, gates: Mapping[str, bool], *, kubelet_version: str = "1.36") -> FeatureGates:
        """Return the default feature gates of a kubelet release, overridden by `gates` (gate name -> enabled).

        AllAlpha and AllBeta set every gate of that stage that is not set explicitly (component-base/featuregate). Gates
        that pinfold does not use are ignored, because a kubelet config contains many.

        Raises FeatureGateError if PodLevelResourceManagers is enabled without PodLevelResources (KEP-5526 needs KEP-2837).
        """
        # from 1.37, PodLevelResourceManagers is beta, but still off by default
        is_later = is_version_at_least(kubelet_version, 37)
        alpha = _ALPHA if is_later else _ALPHA | {_MANAGERS}
        beta = _BETA | {_MANAGERS, *_ON_SINCE_1_37} if is_later else _BETA
        stages = {
            name: gates[each]
            for each, stage in ((ALL_ALPHA, alpha), (ALL_BETA, beta))
            if each in gates
            for name in stage
        }
        gates = {**dict.fromkeys(_ON_SINCE_1_37, is_later), **stages, **gates}
        values = {f.name: gates[_NAMES[f.name]] for f in fields(cls) if _NAMES[f.name] in gates}
        result = cls(**values)
        if result.pod_level_resource_managers and not result.pod_level_resources:
            raise FeatureGateError(
                "PodLevelResourceManagers is enabled, but depends on features that are disabled: [PodLevelResources]",
                hint="enable PodLevelResources in featureGates or disable PodLevelResourceManagers",
            )
        return result


def kubelet_has_pod_level_managers(gates: Mapping[str, bool], kubelet_version: str) -> bool:
    """Return whether a kubelet's feature gates enable PodLevelResourceManagers, even if PodLevelResources is disabled."""
    return FeatureGates.of(
        {**gates, "PodLevelResources": True}, kubelet_version=kubelet_version
    ).pod_level_resource_managers
