"""OpenShift workload partitioning, in which platform pods run on the reserved CPUs.

OpenShift's admission replaces their CPU requests with the extended resource
`<partition>.workload.openshift.io/cores`, and records the partition in an annotation. CRI-O starts their containers
on the reserved CPUs. Elsewhere, nothing keeps an owner from writing that annotation, so it counts only on a Node that has
the resource, as in OpenShift's admission.
Source: openshift/enhancements, workload-partitioning.

The annotation is `target.workload.openshift.io/<partition>`. It also counts if the agent has never read its Node.
"""

from collections.abc import Iterable

from pinfold.model.pod import Pod

PARTITION_ANNOTATION = "target.workload.openshift.io/"  # followed by the partition's name, such as "management"
_RESOURCE = ".workload.openshift.io/cores"

# The names of a node's partitions. None if any may exist: the Node has never been read, or only root writes the pods.
type Partitions = frozenset[str] | None


def is_partitioned(pod: Pod, partitions: Partitions = None) -> bool:
    """Return whether this is an OpenShift platform pod, which runs on the reserved CPUs."""
    names = (key.removeprefix(PARTITION_ANNOTATION) for key in pod.annotations if key.startswith(PARTITION_ANNOTATION))
    return any(partitions is None or name in partitions for name in names)


def find_partitions(node_resources: Iterable[str]) -> frozenset[str]:
    """Return the partitions of a Node with these resources. Amounts do not count: a starting kubelet can reset them."""
    return frozenset(each.removesuffix(_RESOURCE) for each in node_resources if counts_reserved_cpus(each))


def counts_reserved_cpus(resource: str) -> bool:
    """Return whether this is the extended resource with which OpenShift platform pods request reserved CPUs."""
    return resource.endswith(_RESOURCE)
