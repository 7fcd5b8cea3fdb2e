"""Draws pod shapes: pod-level and container-level resources that are absent, zero, fractional, whole or the whole budget.

A shape is a pod's spec in which each container has only its name, restart policy and resources.
The API server accepts every shape.
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

Shape = dict[str, Any]

MIB = 1 << 20
_CONTAINER_MIB, _POD_MIB = 48, 256  # five containers fit into the pod
_REMAINDERS = (0, 0, 0, 1, 10, 100, 300, 500, 999, 1000, 1000, 1500, 2000, 3000, 5000)
_FRACTIONS = (1, 10, 100, 250, 300, 500, 999, 1001, 1500, 2500)
_POD_STYLES = ("equal",) * 8 + ("absent", "absent", "limits", "requests", "zero request", "zero limit")


@dataclass(frozen=True)
class Bounds:
    """What the node that runs a shape can take. CPU amounts are millicores."""

    budget: int = 12_000
    lowest_limit: int = 1  # a real container needs more than this to start in time
    containers: int = 5
    init_above_pod: bool = False  # an init container's limit may exceed the pod's; on cgroup v1, runc then fails


def draw_shape(choose: random.Random, bounds: Bounds) -> Shape:
    """Draw a pod. Usually its container `main` requests whole CPUs, which may be all of the pod's."""
    whole = 1000 * choose.randint(1, min(bounds.budget // 1000, 4))
    budget = whole + choose.choice([millis for millis in _REMAINDERS if whole + millis <= bounds.budget])
    style = choose.choice(_POD_STYLES)
    kinds = [choose.choice(("init", "sidecar", "app")) for _ in range(choose.randrange(bounds.containers))]
    kinds = [*sorted(kinds, key=lambda kind: kind == "app"), "app"]
    main = choose.choice([*range(len(kinds)), len(kinds) - 1, len(kinds) - 1, None])
    shape: Shape = {"initContainers": [], "containers": []}
    unrequested = budget if main is None else budget - whole
    beside_init = budget
    for index, kind in enumerate(kinds):
        room = beside_init if kind == "init" else unrequested
        if index == main:
            request = whole
            resources = _equal_resources(whole)
        elif style == "absent" and room >= bounds.lowest_limit:
            request = choose.choice(_list_amounts(room, bounds.lowest_limit))
            resources = _equal_resources(request)
        else:
            request, resources = _draw_resources(choose, room, budget, bounds, has_limit=style != "zero limit")
            if kind != "app" and bounds.init_above_pod and "cpu" in resources["requests"] and choose.random() < 0.2:
                resources["limits"]["cpu"] = f"{budget + 1000}m"
        if kind != "init" and index != main:
            unrequested -= request
        if kind == "sidecar":
            beside_init -= request
        container = {"name": "main" if index == main else f"{kind}{index}", "resources": resources}
        if kind == "sidecar":
            container["restartPolicy"] = "Always"
        shape["containers" if kind == "app" else "initContainers"].append(container)
    if style != "absent":
        has_requests = any(amount(container, "requests", "cpu") for container in list_containers(shape))
        shape["resources"] = _pod_resources(style, budget, has_requests=has_requests)
    return shape


def _list_amounts(highest: int, lowest: int) -> list[int]:
    """List CPU amounts in this range: fractions, whole CPUs, and the highest."""
    return [millis for millis in (*_FRACTIONS, 1000, 2000, highest) if lowest <= millis <= highest]


def _equal_resources(millis: int, mebibytes: int = _CONTAINER_MIB) -> dict[str, Any]:
    return {listed: {"cpu": f"{millis}m", "memory": f"{mebibytes}Mi"} for listed in ("requests", "limits")}


def _draw_resources(
    choose: random.Random, room: int, budget: int, bounds: Bounds, *, has_limit: bool
) -> tuple[int, dict[str, Any]]:
    """Draw a container's resources, and return them with the CPU that it requests, which is at most `room`."""
    request = choose.choice([None, None, 0, choose.choice(_list_amounts(room, 1) or [0])])
    limits = _list_amounts(budget, max(request or 0, bounds.lowest_limit))
    limit = choose.choice([None, None, request or 0, choose.choice(limits), budget]) if has_limit else None
    if limit and limit < bounds.lowest_limit:
        limit = None
    if request is None and limit and limit > room:  # the request would default to the limit
        request = 0
    size = f"{_CONTAINER_MIB}Mi"
    memory = choose.choice([(None, None), (None, None), (None, size), (size, None), ("0", "0"), ("0", f"{_POD_MIB}Mi")])
    resources: dict[str, Any] = {"requests": {}, "limits": {}}
    for listed, millis, amount in zip(resources, (request, limit), memory, strict=True):
        if millis is not None:
            resources[listed]["cpu"] = f"{millis}m"
        if amount is not None:
            resources[listed]["memory"] = amount
    return (limit or 0) if request is None else request, resources


def _pod_resources(style: str, budget: int, *, has_requests: bool) -> dict[str, Any]:
    resources = _equal_resources(budget, _POD_MIB)
    if style in ("limits", "requests"):
        return {style: resources[style]}
    if style == "zero request":
        del resources["requests"]["cpu"]  # it defaults to the containers' requests, which may be zero
    elif style == "zero limit" and has_requests:  # they may not exceed the limit
        del resources["limits"]["cpu"]
    elif style == "zero limit":
        resources["limits"]["cpu"] = "0"
        del resources["requests"]["cpu"]
    return resources


def draw_shapes(seed: int, bounds: Bounds, accept: Callable[[Shape], bool] = lambda shape: True) -> Iterator[Shape]:
    """Yield the shapes of a seed that are accepted, without end."""
    choose = random.Random(seed)
    while True:
        shape = draw_shape(choose, bounds)
        if accept(shape):
            yield shape


def list_containers(shape: Shape) -> list[dict[str, Any]]:
    """Return the containers in start order."""
    return [*shape["initContainers"], *shape["containers"]]


def is_ordinary_init(shape: Shape, container: dict[str, Any]) -> bool:
    return container in shape["initContainers"] and "restartPolicy" not in container


def list_lasting(shape: Shape) -> list[dict[str, Any]]:
    """Return the sidecars and app containers."""
    return [container for container in list_containers(shape) if not is_ordinary_init(shape, container)]


def amount(holder: dict[str, Any], listed: str, resource: str) -> int | None:
    """Return the millicores or bytes in the requests or limits of a container or shape; None if the field is absent."""
    text = holder.get("resources", {}).get(listed, {}).get(resource)
    if text is None:
        return None
    return int(text.removesuffix("Mi")) * MIB if text.endswith("Mi") else int(text.removesuffix("m"))


def remainder_millis(shape: Shape) -> int | None:
    """Return what `main` leaves of a Guaranteed pod-level budget; None unless other containers run beside it."""
    resources, lasting = shape.get("resources", {}), {container["name"]: container for container in list_lasting(shape)}
    if (
        not resources
        or resources.get("requests") != resources.get("limits")
        or "main" not in lasting
        or len(lasting) < 2
    ):
        return None
    return amount(shape, "limits", "cpu") - amount(lasting["main"], "limits", "cpu")


def with_programs(shape: Shape, describe: Callable[[str, bool], dict[str, Any]]) -> Shape:
    """Return a pod's spec. `describe` returns a container's other fields, given its name and whether it must exit."""
    spec = dict(shape)
    for listed in ("initContainers", "containers"):
        spec[listed] = [describe(one["name"], is_ordinary_init(shape, one)) | one for one in shape[listed]]
    return spec
