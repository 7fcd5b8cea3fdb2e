"""Finds the scheduling constraints of a pod spec that the scheduler simulation does not check.

Only their presence is read. Malformed fields count as absent, because the API server rejects them.
"""

from collections.abc import Iterator, Mapping

from pinfold.parts.queues.values import UncheckedConstraint

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
_ROOT_CA = "kube-root-ca.crt"  # mounted into every pod, and present in every namespace
_BACKGROUND_LABEL = "kai.scheduler/background"
type _Object = Mapping[str, object]


def find_unchecked_constraints(pod: _Object) -> tuple[str, ...]:
    """Return the pod's scheduling constraints that the scheduler simulation does not check.

    The result follows the order of the `UncheckedConstraint` enum.
    """
    metadata, spec = _get_object_field(pod, "metadata"), _get_object_field(pod, "spec")
    found = {
        *_find_affinity_constraints(_get_object_field(spec, "affinity")),
        *_find_volume_and_container_constraints(spec),
    }
    if spec.get("resourceClaims"):
        found.add(UncheckedConstraint.RESOURCE_CLAIMS)
    if spec.get("topologySpreadConstraints"):
        found.add(UncheckedConstraint.TOPOLOGY_SPREAD)
    # The API server has already merged the RuntimeClass into a stored pod.
    if spec.get("runtimeClassName") and not metadata.get("uid"):
        found.add(UncheckedConstraint.RUNTIME_CLASS)
    if _get_object_field(metadata, "labels").get(_BACKGROUND_LABEL) == "true":
        found.add(UncheckedConstraint.BACKGROUND_PODS)
    return tuple(each for each in UncheckedConstraint if each in found) if found else ()


def _find_affinity_constraints(affinity: _Object) -> Iterator[UncheckedConstraint]:
    if not affinity:
        return
    nodes, attracts, repels = (
        _get_object_field(affinity, key) for key in ("nodeAffinity", "podAffinity", "podAntiAffinity")
    )
    if attracts.get(_REQUIRED):
        yield UncheckedConstraint.POD_AFFINITY
    if repels.get(_REQUIRED):
        yield UncheckedConstraint.POD_ANTI_AFFINITY
    if any(each.get(_PREFERRED) for each in (nodes, attracts, repels)):
        yield UncheckedConstraint.PREFERRED_AFFINITY
    if any(
        term.get("matchFields")
        for term in _get_list_of_objects(_get_object_field(nodes, _REQUIRED), "nodeSelectorTerms")
    ):
        yield UncheckedConstraint.NODE_FIELDS


def _find_volume_and_container_constraints(spec: _Object) -> Iterator[UncheckedConstraint]:
    """Yield the scheduling constraints from a pod's volumes and containers that the scheduler simulation does not check."""
    config_maps: list[_Object] = []
    for volume in _get_list_of_objects(spec, "volumes"):
        if "persistentVolumeClaim" in volume or "ephemeral" in volume:
            yield UncheckedConstraint.VOLUMES
        sources = (volume, *_get_list_of_objects(_get_object_field(volume, "projected"), "sources"))
        config_maps += (_get_object_field(each, "configMap") for each in sources)
    for container in (*_get_list_of_objects(spec, "initContainers"), *_get_list_of_objects(spec, "containers")):
        if any(port.get("hostPort") or spec.get("hostNetwork") for port in _get_list_of_objects(container, "ports")):
            yield UncheckedConstraint.HOST_PORTS
        if not spec.get("nodeName"):  # a bound pod has already passed this check, and exported pods have many variables
            config_maps += (
                _get_object_field(each, "configMapRef") for each in _get_list_of_objects(container, "envFrom")
            )
            config_maps += (
                _get_object_field(_get_object_field(each, "valueFrom"), "configMapKeyRef")
                for each in _get_list_of_objects(container, "env")
            )
    required = (each for each in config_maps if each and not each.get("optional") and each.get("name") != _ROOT_CA)
    if not spec.get("nodeName") and any(required):
        yield UncheckedConstraint.CONFIG_MAPS


def _get_object_field(parent: _Object, key: str) -> _Object:
    value = parent.get(key)
    return value if isinstance(value, dict) else {}


def _get_list_of_objects(parent: _Object, key: str) -> list[_Object]:
    value = parent.get(key)
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []
