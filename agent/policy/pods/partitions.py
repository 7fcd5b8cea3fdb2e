"""OpenShift workload partitioning, in which platform pods run on the reserved CPUs.

OpenShift's admission replaces their CPU requests with the extended resource
`<partition>.workload.openshift.io/cores`, and records the partition in an annotation. CRI-O starts their containers
on the reserved CPUs.
Source: openshift/enhancements, workload-partitioning.
"""

from __future__ import annotations

from agent.model.pod import Pod

_ANNOTATION = "target.workload.openshift.io/"  # followed by the partition's name, such as "management"
_RESOURCE = ".workload.openshift.io/cores"


def is_partitioned(pod: Pod) -> bool:
    """Return whether this is an OpenShift platform pod, which runs on the reserved CPUs."""
    return any(key.startswith(_ANNOTATION) for key in pod.annotations)


def counts_reserved_cpus(resource: str) -> bool:
    """Return whether this is the extended resource with which OpenShift platform pods request reserved CPUs."""
    return resource.endswith(_RESOURCE)
