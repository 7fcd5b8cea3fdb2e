"""Renders an occupancy report, as decoded from its JSON, for `pinfold occupancy`."""

from collections.abc import Iterator, Mapping
from typing import Any

from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.model.text.byte_sizes import format_bytes, format_compared_bytes
from pinfold.model.text.plurals import format_count, format_numa_nodes
from pinfold.model.text.verdicts import format_cause
from pinfold.support.display.table import Cell, TableLayout, Tone, table_lines

_SIZES = frozendict(DESIRED="requested", ALLOCATED="allocated", ACTUAL="actual", EFFECTIVE="effective")
_ZONE_AMOUNTS = frozendict(ALLOCATABLE="allocatable", ALLOCATED="held", FREE="free", AVAILABLE="available")


def format_occupancy(report: Mapping[str, Any], *, wide: bool = False, width: int | None = None) -> Iterator[str]:
    """Yield the node's totals, its pods and its NUMA nodes.

    wide: also show each container, the CPU IDs and hugepages.
    width: the columns that the tables must fit in.
    """
    totals = []
    if cpus := report["allocatable"].get("cpu"):
        totals.append(f"{_format_cpu_count(report['totals'].get('cpu', '0'))} of {_format_cpu_count(cpus)} CPUs")
    if memory := report["allocatable"].get("memory"):
        occupied = _format_quantity("memory", report["totals"].get("memory", "0"))
        totals.append(f"{occupied} of {_format_quantity('memory', memory)} of memory")
    yield f"node {report['node']}" + (f": pods occupy {' and '.join(totals)}" if totals else "")
    yield ""
    yield from format_report_pods(report, wide=wide, width=width)
    yield ""
    rows = [
        (_numa_id(zone["name"]), name, *(_format_amount(name, amounts[key]) for key in _ZONE_AMOUNTS.values()))
        for zone in report["zones"]
        for name, amounts in {**zone["resources"], **zone.get("devices", {})}.items()
        if not name.startswith("hugepages-") or amounts["held"] or (wide and amounts["capacity"])
    ]
    heads = ("NUMA", "RESOURCE", *_ZONE_AMOUNTS)
    yield from table_lines(heads, rows, width=width, layout=TableLayout(names=("RESOURCE",)))


def format_report_pods(report: Mapping[str, Any], *, wide: bool = False, width: int | None = None) -> Iterator[str]:
    """Yield the sizes of the admitted pods, and a line for each pod that waits in a queue."""
    if report["pods"] or not report.get("pending"):
        yield from format_pod_sizes(report, wide=wide, width=width)
    for pod in (pod for pod in report.get("pending", ()) if pod["uid"] not in report["pods"]):
        amounts = ", ".join(f"{name} {_format_quantity(name, each)}" for name, each in pod["requested"].items())
        queue = f"queue {pod['queue']}" if pod["queue"] else f"pod group {pod['podGroup']}"
        yield f"{pod['namespace']}/{pod['name']} waits in {queue} for {amounts or 'admission'}: {pod['reason']}"


def format_pod_sizes(
    report: Mapping[str, Any], *, wide: bool = False, width: int | None = None, needs_queue: bool = True
) -> Iterator[str]:
    """Yield a table row for each resource of each pod, followed by the resizes that have not completed and the shortages.

    needs_queue: whether a narrow table keeps the pods' queues.
    """
    pods = sorted(report["pods"].values(), key=lambda pod: (pod["namespace"], pod["name"]))
    if not pods:
        yield "no pods"
        return
    rows = [*_build_pod_rows(pod, wide=wide) for pod in pods]
    heads = (
        "POD",
        *(["CONTAINER"] if wide else []),
        "QUEUE",
        "RESOURCE",
        *_SIZES,
        "NUMA",
        *(["PLACEMENT"] if wide else []),
    )
    # a narrow terminal omits only what adds nothing, unless all four sizes are needed
    optional = ["ACTUAL" if all(row["ACTUAL"] == row["ALLOCATED"] for row in rows) else "NUMA"]
    optional += [] if needs_queue and any(pod["queue"] for pod in pods) else ["QUEUE"]
    layout = TableLayout(optional=optional[::-1], names=("POD", "QUEUE", "RESOURCE"))
    yield from table_lines(heads, [[row[head] for head in heads] for row in rows], width=width, layout=layout)
    for pod in pods:
        name = f"{pod['namespace']}/{pod['name']}"
        if (resize := pod["resize"])["state"] != "none":
            why = format_cause(resize.get("message") or resize.get("reason") or "")
            yield f"{name} resize {resize['state']}" + (f": {why}" if why else "")
        if shortage := pod.get("shortage"):
            missing = " and ".join(map(_describe_missing_amount, shortage["missing"]))
            yield f"{name} shortage {shortage['reason']}: lacks {missing}"


def _describe_missing_amount(missing: Mapping[str, Any]) -> str:
    if missing["resource"] == "cpu":
        amount = format_count(missing["milliCpus"] // 1000, "exclusive CPU")
    else:
        amount = f"{format_bytes(missing['amount'])} of pinned {missing['resource']}"
    nodes = CPUSet.of(int(_numa_id(zone)) for zone in missing["zones"])
    return f"{amount} on {format_numa_nodes(nodes.mask)}" if nodes else amount


def _build_pod_rows(pod: Mapping[str, Any], *, wide: bool) -> Iterator[dict[str, str | Cell]]:
    parts = [("(pod)", pod), *((each["name"], each) for each in (pod["containers"] if wide else ()))]
    for container, part in parts:
        for name in sorted({*part[key] for key in _SIZES.values()}) or ["cpu"]:
            sizes = [part[key].get(name, "0") for key in _SIZES.values()]
            amounts = [Quantity.parse(each) for each in sizes]
            tone = Tone.PLAIN if len(set(amounts)) == 1 else Tone.WARNING
            texts = format_compared_bytes([each.value() for each in amounts]) if _is_bytes(name) else sizes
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
                **{head: Cell(text, tone) for head, text in zip(_SIZES, texts, strict=True)},
                "NUMA": str(CPUSet.of(map(int, held))),
                "PLACEMENT": "; ".join(held.values()),
            }


def _numa_id(zone: str) -> str:
    return zone.removeprefix("node-")


def _is_bytes(resource: str) -> bool:
    return resource in ("memory", "ephemeral-storage") or resource.startswith("hugepages-")


def _format_amount(resource: str, amount: int) -> str:
    return format_bytes(amount) if _is_bytes(resource) else str(amount)


def _format_quantity(resource: str, quantity: str) -> str:
    return format_bytes(Quantity.parse(quantity).value()) if _is_bytes(resource) else quantity


def _format_cpu_count(quantity: str) -> str:
    return f"{Quantity.parse(quantity).milli_value() / 1000:.10g}"
