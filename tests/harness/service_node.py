"""A simulated machine with a systemd service, on which tests run `pinfold pin`."""

import os
import re
import time
from contextlib import contextmanager, suppress
from fnmatch import fnmatch
from pathlib import PurePosixPath

from pinfold.commands.pin.clients import HostClients
from pinfold.commands.pin.pinning import pin_workload
from pinfold.commands.pin.unpinning import unpin_workload
from pinfold.daemon.control.client import ControlClient
from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.decide.node_rules import LoopOptions
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.pins.own_cgroups import ContainedSlices
from pinfold.pins.stop_guards import list_missing_guards, write_guards
from pinfold.policies.pods.cpu_preferences import parse_preferences
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.cgroups.scripted_manager import RefusalError, ScriptedManager, describe_unit
from tests.harness.state_managers import rules, started

ROOT = PurePosixPath("pinfold.slice")
SLICE = "pinfold-pin.db.slice"
PID = 1 << 23  # above every pid_max, so it has no threads to inspect
UNSET = dict.fromkeys(("CPUAffinity", "AllowedCPUs", "AllowedMemoryNodes", "NUMAMask"), b"")
INFINITY = (1 << 64) - 1
UNLIMITED = dict.fromkeys(("CPUQuotaPerSecUSec", "MemoryMax", "MemoryHigh", "MemoryLimit"), INFINITY)
ANY_UNIT = {**UNSET, **UNLIMITED, "FragmentPath": "", "DropInPaths": [], "Accept": False, "Triggers": []}
SERVICE = {
    **ANY_UNIT,
    "CPUSchedulingPolicy": os.SCHED_OTHER,
    "LoadState": "loaded",
    "Transient": False,
    "Type": "simple",
    "ConsistsOf": ["exporter.service"],
    "ExecStart": [],
    "ExecStartPost": [],
    "ExecStartPre": [],
    "Environment": [],
    "EnvironmentFiles": [],
    "WorkingDirectory": "",
    "Result": "success",
    "KillMode": "control-group",
    "OOMPolicy": "stop",
    "Slice": "system.slice",
    "ControlGroup": "",
    "MainPID": 0,
}
SIGNATURES = {str: "s", bool: "b", int: "t", bytes: "ay"}
LIST_SIGNATURES = {
    "ExecStart": "a(sas)",
    "ExecStartPost": "a(sas)",
    "ExecStartPre": "a(sasb)",
    "EnvironmentFiles": "a(sb)",
    "IPAddressDeny": "a(iayu)",
}


class Node:
    """A machine with db.service and 8 CPUs, of which CPU 0 is reserved."""

    def __init__(self, folder):
        self.folder, self.kernel = folder, ScriptedV2(folder / "cgroup")
        self.hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        self.manager, self.bus = ScriptedManager(folder, act=self.handle_dbus_call), SystemdBus(folder)
        self.saved, self.manifests = folder / "system.control", folder / "manifests"
        self.manifests.mkdir()
        self.threads = {1: CPUSet.parse("0-7")}  # their affinities
        self.affinities = AffinityReader(
            folder, self.kernel.root, self.kernel, lambda tid: set(self.threads.get(tid, ()))
        )
        agent = ControlClient(folder / "control.sock")
        self.host = HostClients(agent, self.bus, folder / "system", lambda: False, self.kernel.root, self.affinities)
        self.installed = list_missing_guards(self.host.units, [ROOT.name])
        write_guards(self.installed)
        self.others = {}  # the properties of other units
        self.announce = lambda line: None  # receives what `pinfold pin` prints before it changes anything
        self.db, self.overriding_slice, self.active = dict(SERVICE), "", set()

    def handle_dbus_call(self, member, body):
        match member:
            case "Get":
                value = self.property(re.sub("_(..)", lambda m: chr(int(m[1], 16)), self.manager.path), body[1])
                kind = SIGNATURES.get(type(value), LIST_SIGNATURES.get(body[1], "as"))
                return "v", ((kind, value),)
            case "GetAll":
                path = re.sub("_(..)", lambda m: chr(int(m[1], 16)), self.manager.path)
                facts = (self.property(path, name) for name in ("Id", "ActiveState", "LoadState"))
                return "a{sv}", (describe_unit(*facts),)
            case "ListJobs":
                return "a(uss)", ([],)
            case "ListUnitsByPatterns":
                return "a(ss)", ([(unit, "") for unit in sorted(self.active) if fnmatch(unit, body[1][0])],)
            case "Reload":
                drop_ins = [each.read_text().rpartition("=")[2].strip() for each in self.host.units.glob("db.*/*")]
                self.db["Slice"] = self.overriding_slice or next(iter(drop_ins), "system.slice")
                for path in self.host.units.glob("*.service.d/*"):
                    if (other := self.others.get(path.parent.stem.replace("@.", "@pinfold."))) is not None:
                        other["Slice"] = path.read_text().rpartition("=")[2].strip()
            case "SetUnitProperties" if body[0] != ROOT.name:
                if not body[1] and (cpus := dict(body[2]).get("AllowedCPUs")):
                    (self.saved / f"{body[0]}.d").mkdir(parents=True, exist_ok=True)
                    (self.saved / f"{body[0]}.d/cpus").write_text(str(CPUSet(int.from_bytes(cpus[1], "little"))))
                self.create_unit_cgroup(body[0])  # even if the slice is not active
                if dict(body[2]).get("MemoryMax") == ("t", INFINITY):
                    self.kernel.write(self.kernel.root / ROOT / body[0] / "memory.max", "max")
            case "StartUnit":
                self.create_unit_cgroup(body[0])
                self.active.add(body[0])
            case "StopUnit" if body[0] in self.active:
                self.active.remove(body[0])
                self.hierarchy.remove(ROOT / body[0])
        return "", ()

    def property(self, path, name):
        unit = path.rpartition("/")[2].replace("alias", "db")
        if name == "Version":
            return "252.30-1~deb12u2"
        if name == "ActiveState" and unit == "db.service" and self.db["Result"] != "success":
            return "failed"
        if name == "ActiveState":
            return "active" if unit in self.active or (unit == "db.service" and self.db["MainPID"]) else "inactive"
        if name == "RequiredBy":
            return ["db.service"] if self.db["Slice"] == unit else []
        other = {**SERVICE, "LoadState": "not-found", **self.others.get(unit, {})}
        found = {"Id": unit, **(self.db if unit == "db.service" else other)}
        if name not in found:
            raise RefusalError("org.freedesktop.DBus.Error.UnknownProperty", f"Unknown property {name}")
        return found[name]

    def create_unit_cgroup(self, unit):
        self.hierarchy.create(ROOT / unit)
        if (saved := self.saved / f"{unit}.d/cpus").exists():
            with suppress(OSError):  # systemd only logs a value that the kernel rejects
                self.kernel.write(self.kernel.root / ROOT / unit / "cpuset.cpus", saved.read_text())

    def restart(self, pid=PID):
        self.stop()
        group = PurePosixPath(self.db["Slice"], "db.service")
        if self.db["Slice"] == SLICE:
            self.handle_dbus_call("StartUnit", (SLICE,))
            group = ROOT / group
        self.hierarchy.create(group)
        self.kernel.run(group, pid)
        self.db.update(ControlGroup=f"/{group}", MainPID=pid)

    def stop(self):
        self.kernel.end(self.db["MainPID"])
        self.db.update(ControlGroup="", MainPID=0)

    def reboot(self):
        self.stop()
        self.hierarchy.remove(ROOT)
        self.active.clear()

    def enforcement(self):
        slices = ContainedSlices(self.hierarchy, ROOT, self.bus, self.saved, self.host.units)
        units = UnitWriter(self.hierarchy, self.bus)
        enforcer = CgroupEnforcer(units, slices.find, time.monotonic, on_converged=units.persist_as_properties)
        cgroups = ExecCgroups(self.hierarchy)
        return Enforcement(
            enforcer=enforcer, exec_cgroups=cgroups, slices=slices, hierarchy=self.hierarchy, affinities=self.affinities
        )

    @contextmanager
    def agent(
        self,
        enforcement=None,
        managers=None,
        boot="this-boot",
        units=None,
        has_accountant=True,
        isolates=False,
        **parts,
    ):
        with (
            started(
                self.folder / "state",
                rules(
                    managers,
                    boot_id=boot,
                    options=LoopOptions(
                        manifests=self.manifests,
                        root=self.folder,
                        has_accountant=has_accountant,
                        host_isolation=frozenset({IsolationTarget.SERVICES} if isolates else ()),
                    ),
                ),
            ) as state_manager,
            looping(state_manager, enforcement or self.enforcement(), units=units, **parts) as daemon,
            ControlServer(self.folder / "control.sock", daemon.call),
        ):
            yield state_manager

    def pin(self, name="db", *, container=False, queue=None, preemptible=None, prefer=None, **sizes):
        amounts = {resource: Quantity.parse(text) for resource, text in sizes.items()}
        options = {
            "queue": queue,
            "preemptible": preemptible,
            "preferences": prefer if prefer is None else parse_preferences(prefer),
        }
        return pin_workload(self.host, name, amounts, container=container, announce=self.announce, **options)

    def unpin(self, name="db", *, container=False):
        return unpin_workload(self.host, name, container=container)

    def pods(self):
        pods = self.host.agent.call("status", {})["pods"]
        return {pod["name"]: {**pod["containers"][0], "phase": pod["phase"]} for pod in pods}

    def cpus(self):
        """Return the CPUs of the service's process, according to the kernel."""
        return str(self.hierarchy.observe(PurePosixPath(self.db["ControlGroup"][1:])).effective)

    def files(self):
        found = (path for folder in (self.manifests, self.host.units, self.saved) for path in folder.rglob("*"))
        return {path: path.read_text() for path in found if path.is_file() and path not in self.installed}
