"""Pod annotations that other programs use to tune exclusive CPUs, and that pinfold ignores.

Source: CRI-O's high_performance_hooks_linux.go, and the manual of nri-plugins.
"""

from __future__ import annotations

from collections.abc import Iterator

from agent.model.pod import Pod

_CRI_O, _NRI_PLUGINS = "CRI-O's high-performance hooks", "the resource policies of nri-plugins"
_OWNERS = {
    "cpu-shared.crio.io": _CRI_O,
    "cpu-freq-governor.crio.io": _CRI_O,
    "cpu-c-states.crio.io": _CRI_O,
    "irq-affinity.resource-policy.nri.io": _NRI_PLUGINS,
}


def describe_ignored_annotations(pod: Pod) -> Iterator[str]:
    """Yield a note for each CPU tuning annotation that pinfold ignores.

    Annotation keys also match with a suffix that names a container or scope, such as `cpu-shared.crio.io/app`.
    """
    for key in sorted(pod.annotations):
        if owner := _OWNERS.get(key.partition("/")[0]):
            yield f"pinfold does not act on the annotation {key}, which configures {owner}"
