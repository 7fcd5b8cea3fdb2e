"""The deliberate differences between a host without pinfold and the same host with pinfold."""

from collections.abc import Callable

from tests.twin.compare import ABSENT, Allowed, Difference

# The page of the manual that states each effect, and its words. test_compare.py checks them.
EFFECTS = {
    "controllers": ("guides/systemd.md", "enables the cgroup controllers `cpuset`, `cpu` and `io` for every service"),
    "isolcpus": ("guides/cpus.md", "a service without an affinity that starts afterwards may use the CPUs"),
    "pin": (
        "guides/systemd.md",
        "The service runs in its own slice from its next start.",
    ),
    "host-isolation": ("optional/host-isolation.md", "its original value, minus the exclusive CPUs and the CPUs in"),
}
# The files that a controller adds to a cgroup, with the values that restrict nothing.
_NEUTRAL = {
    "cpu.idle": "0",
    "cpu.max": "max 100000",
    "cpu.max.burst": "0",
    "cpu.uclamp.max": "max",
    "cpu.uclamp.min": "0.00",
    "cpu.weight": "100",
    "cpu.weight.nice": "0",
    "cpuset.cpus": "",
    "cpuset.cpus.exclusive": "",
    "cpuset.cpus.exclusive.effective": "",
    "cpuset.mems": "",
    "cpuset.cpus.effective": "0-7",
    "cpuset.mems.effective": "0-1",
    "cpuset.cpus.partition": "member",
    "io.max": "",
    "io.weight": "default 100",
}


def _is_neutral(each: Difference) -> bool:
    return (each.baseline, each.pinfold) == (ABSENT, _NEUTRAL.get(each.setting))


def _adds_controllers(each: Difference) -> bool:
    return set(each.baseline.split()) ^ set(each.pinfold.split()) <= {"cpuset", "cpu", "io"} & set(each.pinfold.split())


def _parse(text: str) -> set[int]:
    ranges = (part.split("-") for part in text.split(",") if text != ABSENT)
    return {cpu for ends in ranges for cpu in range(int(ends[0]), int(ends[-1]) + 1)}


def _loses_only(cpus: set[int]) -> Callable[[Difference], bool]:
    return lambda each: set() < _parse(each.baseline) - cpus <= _parse(each.pinfold) <= _parse(each.baseline)


INSTALLED = (
    Allowed("controllers", "*", "*", _is_neutral),
    *(Allowed("controllers", "*", f"cgroup.{name}", _adds_controllers) for name in ("controllers", "subtree_control")),
)


def in_slice(unit: str) -> list[Allowed]:
    """Return the differences of a service that has started in a pin's slice."""
    return [
        Allowed("pin", unit, name, lambda each: "pinfold-pin." in each.pinfold) for name in ("cgroup", "ControlGroup")
    ]


def pinned(unit: str, cpus: str) -> list[Allowed]:
    """Return the differences of a pinned service."""
    names = ("task CPUs", "cpuset.cpus.effective")
    return [
        *in_slice(unit),
        Allowed("pin", unit, "DropInPaths", lambda each: each.pinfold.endswith("pinfold.conf")),
        *(Allowed("pin", unit, name, lambda each: each.pinfold == cpus) for name in names),
    ]


def isolated(exclusive: str, boot_isolated: str) -> list[Allowed]:
    """Return the differences of host isolation. A cpuset may have any value, because its tasks' CPUs are compared."""
    return [
        *(Allowed("host-isolation", "*", name) for name in ("cpuset.cpus", "cpuset.cpus.effective")),
        Allowed("host-isolation", "*", "task CPUs", _loses_only(_parse(exclusive))),
        Allowed("host-isolation", "*", "task CPUs", _loses_only(_parse(exclusive) | _parse(boot_isolated))),
    ]
