"""A fake systemd with units on a simulated kernel."""

import os
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.systemd.client import TIMEOUT_SECONDS, SystemdBus
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.rules.systemd_units import id_bytes
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.pins.exec_cgroups import ExecCgroups, ExecUnits
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.cgroups.scripted_manager import Answer, RefusalError, ScriptedManager

INFINITY = (1 << 64) - 1
QOS = PurePosixPath("kubepods.slice/kubepods-burstable.slice")
NARROW = Settings(cpus=CPUSet.parse("0-2"))


class Subtree:
    """A fake systemd that applies properties to the simulated kernel. Like the real one, it then resets all other settings.

    lost: the properties that it accepts but does not apply.
    refuses: reject every call.
    """

    def __init__(self, root: Path, timeout_seconds: float = TIMEOUT_SECONDS, online: str = "0-7") -> None:
        self.kernel = ScriptedV2(root / "cgroup", online=online, possible=online)
        self.hierarchy: Hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        self.manager = ScriptedManager(root, act=self.act)
        self.bus = SystemdBus(root, timeout_seconds)
        self.writer = UnitWriter(self.hierarchy, self.bus, files=self.kernel)
        self.properties: dict[PurePosixPath, dict[str, Any]] = {}
        self.exec = ExecCgroups(self.hierarchy, units=ExecUnits(self.hierarchy, self.bus, self.writer))
        self.transient = root / "run/systemd/transient"
        self.lost: set[str] = set()
        self.refuses = ""

    def act(self, member: str, body: tuple[Any, ...]) -> Answer:
        if self.refuses:
            raise RefusalError("org.freedesktop.systemd1.NoSuchUnit", self.refuses)
        match member:
            case "SetUnitProperties":
                self.tell(self.group(body[0]), dict(body[2]))
            case "StartTransientUnit":
                self.start(body[0], dict(body[2]))
                return "o", ("/job",)
            case "StopUnit":
                self.hierarchy.remove(self.group(body[0]))
                return "o", ("/job",)
        return "", ()

    def start(self, unit: str, said: dict[str, Any]) -> None:
        inside = self.group(said["Slice"][1]) if "Slice" in said else PurePosixPath("pinfold.slice")
        if self.hierarchy.exists(inside / unit):
            raise RefusalError("org.freedesktop.systemd1.UnitExists", "was already loaded")
        self.hierarchy.create(inside / unit)
        self.tell(inside / unit, said)
        for pid in said.get("PIDs", ("au", ()))[1]:
            self.kernel.run(inside / unit, pid)

    def tell(self, group: PurePosixPath, said: dict[str, Any]) -> None:
        known = self.properties.setdefault(group, {})
        known |= {name: value for name, (_, value) in said.items()}
        for name, file in (("AllowedCPUs", "cpuset.cpus"), ("AllowedMemoryNodes", "cpuset.mems")):
            if name in said:  # systemd replaces the drop-in
                (self.transient / f"{group.name}.d/50-{name}.conf").unlink(missing_ok=True)
            if name in known and name not in self.lost:
                ids = CPUSet(int.from_bytes(known[name], "little"))
                with suppress(OSError):  # systemd only logs a value that the kernel rejects
                    self.kernel.write(self.kernel.root / group / file, str(ids))
        per_second = known.get("CPUQuotaPerSecUSec", INFINITY)
        quota = "max" if per_second == INFINITY else per_second // 10
        files = {"cpu.weight": known.get("CPUWeight", 100), "cpu.max": f"{quota} 100000", "io.weight": "default 100"}
        files |= {"memory.max": known.get("MemoryMax", "max"), "memory.high": "max", "memory.oom.group": 0}
        for file, value in files.items():
            if (path := self.kernel.root / group / file).exists() and self.kernel.read(path) != str(value):
                self.kernel.write(path, str(value))

    def reload(self, group: PurePosixPath) -> None:
        """Do to one slice what a daemon-reload does: read the drop-in with its CPUs, and apply all properties."""
        path = self.transient / f"{group.name}.d/50-AllowedCPUs.conf"
        said = {}
        if path.exists() and "\n[Slice]\n" in (text := path.read_text()):
            said["AllowedCPUs"] = ("ay", id_bytes(CPUSet.parse(text.rpartition("=")[2])))
        self.tell(group, said)

    def group(self, unit: str) -> PurePosixPath:
        (parent,) = (path for path, names, _ in os.walk(self.kernel.root) if unit in names)
        return PurePosixPath(parent, unit).relative_to(self.kernel.root)

    @property
    def asked(self) -> list[str]:
        return [member for member, _ in self.manager.calls]

    def says(self, group: PurePosixPath, name: str = "cpuset.cpus") -> str:
        return self.kernel.read(self.kernel.root / group / name)
