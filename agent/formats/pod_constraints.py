"""Finds the scheduling constraints of a pod spec that the scheduler simulation does not check.

Only their presence is read. Malformed fields count as absent, because the API server rejects them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from agent.model.queue import Constraint

_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
_ROOT_CA = "kube-root-ca.crt"  # mounted into every pod, and present in every namespace
_Object = Mapping[str, object]


def unchecked_constraints(pod: _Object) -> tuple[str, ...]:
    """Return the unchecked constraints of a Pod document, in the order of `Constraint`."""
    spec = _member(pod, "spec")
    found = {*_affinities(_member(spec, "affinity")), *_dependencies(spec)}
    if spec.get("resourceClaims"):
        found.add(Constraint.RESOURCE_CLAIMS)
    if spec.get("topologySpreadConstraints"):
        found.add(Constraint.TOPOLOGY_SPREAD)
    # The API server has already merged the RuntimeClass into a stored pod.
    if spec.get("runtimeClassName") and not _member(pod, "metadata").get("uid"):
        found.add(Constraint.RUNTIME_CLASS)
    return tuple(each for each in Constraint if each in found) if found else ()


def _affinities(affinity: _Object) -> Iterator[Constraint]:
    if not affinity:
        return
    nodes, attracts, repels = (_member(affinity, key) for key in ("nodeAffinity", "podAffinity", "podAntiAffinity"))
    if attracts.get(_REQUIRED):
        yield Constraint.POD_AFFINITY
    if repels.get(_REQUIRED):
        yield Constraint.POD_ANTI_AFFINITY
    if any(each.get(_PREFERRED) for each in (nodes, attracts, repels)):
        yield Constraint.PREFERRED_AFFINITY
    if any(term.get("matchFields") for term in _elements(_member(nodes, _REQUIRED), "nodeSelectorTerms")):
        yield Constraint.NODE_FIELDS


def _dependencies(spec: _Object) -> Iterator[Constraint]:
    """Yield the constraints that come from volumes and containers."""
    config_maps: list[_Object] = []
    for volume in _elements(spec, "volumes"):
        if "persistentVolumeClaim" in volume or "ephemeral" in volume:
            yield Constraint.VOLUMES
        sources = (volume, *_elements(_member(volume, "projected"), "sources"))
        config_maps += (_member(each, "configMap") for each in sources)
    for container in (*_elements(spec, "initContainers"), *_elements(spec, "containers")):
        if any(port.get("hostPort") or spec.get("hostNetwork") for port in _elements(container, "ports")):
            yield Constraint.HOST_PORTS
        if not spec.get("nodeName"):  # a bound pod has passed this check, and exports have many variables
            config_maps += (_member(each, "configMapRef") for each in _elements(container, "envFrom"))
            config_maps += (
                _member(_member(each, "valueFrom"), "configMapKeyRef") for each in _elements(container, "env")
            )
    required = (each for each in config_maps if each and not each.get("optional") and each.get("name") != _ROOT_CA)
    if not spec.get("nodeName") and any(required):
        yield Constraint.CONFIG_MAPS


def _member(parent: _Object, key: str) -> _Object:
    value = parent.get(key)
    return value if isinstance(value, dict) else {}


def _elements(parent: _Object, key: str) -> list[_Object]:
    value = parent.get(key)
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []
