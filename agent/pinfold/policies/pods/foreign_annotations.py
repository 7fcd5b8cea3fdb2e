"""Pod annotations with which other programs tune exclusive CPUs, and what they mean for pinfold.

CRI-O runs its hooks only when a container starts or stops, and they read the cpuset in its spec.

Source: CRI-O's high_performance_hooks_linux.go, and the manual of nri-plugins.
"""

from collections.abc import Iterator

from pinfold.model.pod import Pod

IRQ_BALANCING = "irq-load-balancing.crio.io"
_SHARED_CPUS = "cpu-shared.crio.io"
_CRI_O, _NRI_PLUGINS = "CRI-O's high-performance hooks", "the resource policies of nri-plugins"
_OWNERS = frozendict(
    {
        "cpu-freq-governor.crio.io": _CRI_O,
        "cpu-c-states.crio.io": _CRI_O,
        "irq-affinity.resource-policy.nri.io": _NRI_PLUGINS,
    }
)


def describe_ignored_annotations(pod: Pod) -> Iterator[str]:
    """Yield a note for each CPU tuning annotation that pinfold ignores.

    Annotation keys also match with a suffix that names a container or scope, such as `cpu-c-states.crio.io/app`.
    """
    for key in sorted(pod.annotations):
        if owner := _OWNERS.get(key.partition("/")[0]):
            yield f"pinfold does not act on the annotation {key}, which configures {owner}"
    if disables_irq_balancing(pod):
        yield f"CRI-O applies {IRQ_BALANCING} only when a container starts, so recreate the pod instead of resizing its CPUs"


def asks_for_shared_cpus(pod: Pod, container: str) -> bool:
    """Return whether a container asks CRI-O to add its `shared_cpuset` to the exclusive CPUs."""
    return pod.annotations.get(f"{_SHARED_CPUS}/{container}") == "enable"


def disables_irq_balancing(pod: Pod) -> bool:
    """Return whether the pod asks CRI-O to keep interrupts off its exclusive CPUs."""
    for key, value in pod.annotations.items():
        if key.partition("/")[0] == IRQ_BALANCING and value in ("disable", "true", "housekeeping"):
            return True
    return False
