"""Renders an occupancy report, as decoded from its JSON, for `pinfold occupancy`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from agent.formats.table import Cell, TableLayout, Tone, table_lines
from agent.formats.topology_text import format_bytes
from agent.model.cpuset import CPUSet
from agent.model.quantity import Quantity

_SIZES = {"DESIRED": "requested", "ALLOCATED": "allocated", "ACTUAL": "actual", "EFFECTIVE": "effective"}
_ZONE_AMOUNTS = ("allocatable", "held", "free", "available")
_POD_LAYOUT = TableLayout(optional=("QUEUE",), names=("POD", "QUEUE", "RESOURCE"))


def format_occupancy(report: Mapping[str, Any], *, wide: bool = False, width: int | None = None) -> Iterator[str]:
    """Yield the node's totals, its pods and its NUMA nodes.

    wide: also show each container, the CPU IDs and hugepages.
    width: the columns that the tables must fit in.
    """
    totals = ", ".join(
        f"{name} {_format_quantity(name, report['totals'].get(name, '0'))} of {_format_quantity(name, allocatable)}"
        for name in ("cpu", "memory")
        if (allocatable := report["allocatable"].get(name))
    )
    yield f"node {report['node']}, effective of allocatable: {totals}"
    yield ""
    yield from format_pod_sizes(report, wide=wide, width=width)
    for pod in (pod for pod in report.get("pending", ()) if pod["uid"] not in report["pods"]):
        amounts = ", ".join(f"{name} {_format_quantity(name, each)}" for name, each in pod["requested"].items())
        queue = f"queue {pod['queue']}" if pod["queue"] else f"pod group {pod['podGroup']}"
        yield f"{pod['namespace']}/{pod['name']} waits in {queue} for {amounts or 'admission'}: {pod['reason']}"
    yield ""
    rows = [
        (_numa_id(zone["name"]), name, *(_format_amount(name, amounts[each]) for each in _ZONE_AMOUNTS))
        for zone in report["zones"]
        for name, amounts in {**zone["resources"], **zone.get("devices", {})}.items()
        if not name.startswith("hugepages-") or amounts["held"] or (wide and amounts["capacity"])
    ]
    heads = ("NUMA", "RESOURCE", *(each.upper() for each in _ZONE_AMOUNTS))
    yield from table_lines(heads, rows, width=width, layout=TableLayout(names=("RESOURCE",)))


def format_pod_sizes(report: Mapping[str, Any], *, wide: bool = False, width: int | None = None) -> Iterator[str]:
    """Yield a table row for each resource of each pod, followed by the resizes that have not completed."""
    pods = sorted(report["pods"].values(), key=lambda pod: (pod["namespace"], pod["name"]))
    if not pods:
        yield "no pods"
        return
    rows = [row for pod in pods for row in _build_pod_rows(pod, wide=wide)]
    heads = ("POD", *(["CONTAINER"] if wide else []), "QUEUE", "RESOURCE", *_SIZES, "NUMA", *(["HELD"] if wide else []))
    yield from table_lines(heads, [[row[head] for head in heads] for row in rows], width=width, layout=_POD_LAYOUT)
    for pod in pods:
        if (resize := pod["resize"])["state"] != "none":
            why = resize.get("message") or resize.get("reason")
            yield f"{pod['namespace']}/{pod['name']} resize {resize['state']}" + (f": {why}" if why else "")


def _build_pod_rows(pod: Mapping[str, Any], *, wide: bool) -> Iterator[dict[str, str | Cell]]:
    parts = [("(pod)", pod), *((each["name"], each) for each in (pod["containers"] if wide else ()))]
    for container, part in parts:
        for name in sorted({name for key in _SIZES.values() for name in part[key]}) or ["cpu"]:
            sizes = {head: part[key].get(name, "0") for head, key in _SIZES.items()}
            tone = Tone.PLAIN if len(set(map(Quantity.parse, sizes.values()))) == 1 else Tone.WARNING
            held = {
                _numa_id(zone): each["cpus"] if name == "cpu" else _format_amount(name, each["memory"][name])
                for zone, each in part["held"].items()
                if (each["cpus"] if name == "cpu" else name in each["memory"])
            }
            yield {
                "POD": f"{pod['namespace']}/{pod['name']}",
                "CONTAINER": container,
                "QUEUE": pod["queue"],
                "RESOURCE": name,
                **{head: Cell(_format_quantity(name, size), tone) for head, size in sizes.items()},
                "NUMA": str(CPUSet.of(map(int, held))),
                "HELD": "; ".join(held.values()),
            }


def _numa_id(zone: str) -> str:
    return zone.removeprefix("node-")


def _is_bytes(resource: str) -> bool:
    return resource in ("memory", "ephemeral-storage") or resource.startswith("hugepages-")


def _format_amount(resource: str, amount: int) -> str:
    return format_bytes(amount).replace(" ", "").removesuffix("B") if _is_bytes(resource) else str(amount)


def _format_quantity(resource: str, quantity: str) -> str:
    """Format a quantity for a table. A byte count is rounded if its exact form is long, as that of a sum often is."""
    is_long = _is_bytes(resource) and len(quantity) > len("1536Mi")
    return _format_amount(resource, Quantity.parse(quantity).value()) if is_long else quantity
