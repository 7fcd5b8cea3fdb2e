"""Read-only preflight checks that a node meets pinfold's requirements and runs no conflicting software.

Each check yields `CheckResult`s. `pinfold.commands.doctor` runs them and prints the results.
"""

import os
import re
import shutil
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.config.process_owner import is_root_process
from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.processes import find_host_processes_on_cpus
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import ProblemKind
from pinfold.model.state import State
from pinfold.model.status_keys import PodIdentity, Status, describe_finding, list_marks
from pinfold.model.text.plurals import format_count, format_cpus, join_names
from pinfold.model.text.verdicts import format_cause
from pinfold.policies.host_units.conflicts import (
    CONFLICT_HINT,
    Confinement,
    advise_on_conflict,
    describe_conflicts,
    is_narrow,
)
from pinfold.startup.other_managers import (
    PINNING_PROGRAMS,
    find_conflicting_programs,
    list_processes,
    read_process_name,
)
from pinfold.status.display.interference import attach_measurements_to_pods, has_interference
from pinfold.status.formats.problems import decode_problems, without_rejected_edits
from pinfold.support.file_types import exists
from pinfold.support.process.own_pod import hint_for_deployment
from pinfold.tools.doctor.kubelet_dependents import find_dependent_programs
lazy from pinfold.enforcement.cgroups.units import SystemdDetection
lazy from pinfold.explain.cpu_activity import read_threads
lazy from pinfold.isolation.unit_settings import UnitSettings


class Severity(StrEnum):
    """The severity of a check result."""

    OK = "ok"
    WARNING = "warning"  # pinfold works, but the setup can be improved
    FAILURE = "failure"  # the agent would not start, or could not enforce its allocations


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check.

    hint: how to fix a warning or failure.
    cause: the message of the error that the check has met, if `text` adds to it.
    """

    check: str
    level: Severity
    text: str
    hint: str = ""
    cause: str = ""


_OLDEST, _GOOD = (4, 18), (5, 4)  # the oldest tested kernel (v1), and the first with complete cgroup v2 cpusets
# a state file is at most a few MiB, and is written next to the old one
MIN_FREE_BYTES, GOOD_FREE_BYTES = 8 << 20, 64 << 20
_LISTED_PODS, _LISTED_UNITS = 5, 8
_CHECK_NAMES = frozendict(
    {  # in `doctor -o json`; any other kind is listed as "agent"
        ProblemKind.CONFIGURATION: "config",
        ProblemKind.QUEUES: "queues",
        ProblemKind.REPORTS: "reports",
        ProblemKind.CPU_TOKENS: "devices",
    }
)
_UNIT = "pinfold.service"
_UNIT_DIRECTORIES = tuple(f"{prefix}/systemd/system" for prefix in ("etc", "usr/local/lib", "usr/lib", "lib"))
_EARLIEST_SECONDS = 1_735_689_600  # 2025-01-01: an earlier time means that the clock was never set
_INIT_NAMES = ("systemd", "init")
_NODE_DAEMONS = ("kubelet", "containerd", "crio", "dockerd", "k3s")  # prefixes of process names
_SERVICES = frozendict(  # process name -> severity, how it interferes with pinning, and a hint
    irqbalance=(
        Severity.WARNING,
        "moves interrupts onto exclusive CPUs",
        "add the exclusive CPUs to IRQBALANCE_BANNED_CPULIST in the irqbalance configuration, or stop irqbalance",
    ),
    numad=(
        Severity.FAILURE,
        "rewrites cpusets and migrates memory",
        hint_for_deployment(
            on_host="systemctl disable --now numad", in_pod="disable the numad service in the node's image"
        ),
    ),
    tuned=(
        Severity.WARNING,
        "moves processes and IRQs under profiles such as cpu-partitioning",
        "use a tuned profile without CPU isolation, or restrict the profile to the reserved CPUs",
    ),
)


def check_kernel_version(root: Path) -> Iterator[CheckResult]:
    """Check the version of the running kernel."""
    text = _read_text(root / "proc/sys/kernel/osrelease")
    match = re.match(r"(\d+)\.(\d+)", text)
    if match is None:
        yield CheckResult("kernel", Severity.WARNING, f"version unknown: {text[:60]!r}")
        return
    version = int(match[1]), int(match[2])
    if version < _OLDEST:
        yield CheckResult(
            "kernel", Severity.FAILURE, f"{text} is too old", f"use Linux {_OLDEST[0]}.{_OLDEST[1]} or later"
        )
    elif version < _GOOD:
        yield CheckResult(
            "kernel", Severity.WARNING, f"{text}: cgroup v2 cpuset support is incomplete", "use Linux 5.4 or later"
        )
    else:
        yield CheckResult("kernel", Severity.OK, text)


def check_cgroup_hierarchy(mount: Path, parent_cgroup: PurePosixPath) -> Iterator[CheckResult]:
    """Check the cgroup hierarchy, its controllers, and the permission to create cgroups."""
    try:
        hierarchy = detect_hierarchy(mount)
    except AgentError as error:
        yield CheckResult("cgroup", Severity.FAILURE, str(error), error.hint)
        return
    missing = sorted({"cpuset", "cpu", "memory"} - hierarchy.controllers)
    yield CheckResult(
        "cgroup", Severity.OK, f"version {hierarchy.version}, controllers {', '.join(sorted(hierarchy.controllers))}"
    )
    if missing:
        text = f"missing controllers: {', '.join(missing)}"
        yield CheckResult(
            "cgroup",
            Severity.WARNING,
            text,
            "enable these controllers (on the kernel command line, if necessary); without them, limits are not enforced",
        )
    where = parent_cgroup if hierarchy.exists(parent_cgroup) else PurePosixPath()
    for directory in hierarchy.directories(where):
        if not os.access(directory, os.W_OK):
            hint = "run as root with /sys/fs/cgroup writable; under systemd, set Delegate=yes"
            yield CheckResult("delegation", Severity.FAILURE, f"{directory}: not writable", hint)
            return
    yield CheckResult("delegation", Severity.OK, f"{mount / where}: cgroups can be created")


def check_systemd_integration(systemd: SystemdDetection) -> Iterator[CheckResult]:
    """Check whether cgroup settings are stored in systemd, so that they survive a daemon-reload."""
    if systemd.bus is not None:
        text = (
            f"cgroup settings are stored for {systemd.text}, and survive a daemon-reload; pinfold exec creates scopes"
        )
        yield CheckResult("systemd", Severity.OK, text)
        return
    text = f"cgroups are written directly: {systemd.text}"
    hint = (
        "a daemon-reload unpins containers until the agent repairs them; check that systemd responds and that the agent's pod "
        "mounts /run/systemd, or set enforcement.systemd: none"
    )
    yield CheckResult("systemd", Severity.WARNING if systemd.odd else Severity.OK, text, hint if systemd.odd else "")


def check_unit_enabled(root: Path) -> Iterator[CheckResult]:
    """Check that pinfold's systemd unit, if it is installed, starts at boot."""
    if not any(os.path.lexists(root / directory / _UNIT) for directory in _UNIT_DIRECTORIES):
        return
    links = (root / directory for directory in _UNIT_DIRECTORIES)
    wanted = (*path.glob(f"*.{kind}") for path in links for kind in ("wants", "requires"))
    masked = os.path.realpath(root / _UNIT_DIRECTORIES[0] / _UNIT) == os.devnull
    if not masked and any(os.path.lexists(directory / _UNIT) for directory in wanted):
        yield CheckResult("unit", Severity.OK, f"{_UNIT} is enabled")
    else:
        text = f"{_UNIT} is not enabled, so the agent will not start after a reboot"
        yield CheckResult("unit", Severity.WARNING, text, "systemctl enable --now pinfold")


def check_runtime_affinity(root: Path, affinities: AffinityReader) -> Iterator[CheckResult]:
    """Check that the container runtime has no CPU affinity. Its containers keep that since Linux 6.2, unless runc resets it."""
    isolated = CPUSet()
    with suppress(AgentError):
        isolated = CPUSet.parse(_read_text(root / "sys/devices/system/cpu/isolated"))
    for process in list_processes(root / "proc"):
        if (name := read_process_name(process)) in ("containerd", "crio"):
            # In a pod, the path is relative to the pod's cgroup namespace.
            cgroup = _read_text(process / "cgroup").rpartition("::")[2].lstrip("./")
            cpus = affinities.read_thread(int(process.name))
            if cpus and affinities.read_allowed_cpus(cgroup) - isolated - cpus:
                text = f"{name} has the CPU affinity {cpus}, so its new containers may use only a part of their cpusets"
                hint = "set CPUAffinity= in its unit to all CPUs, use AllowedCPUs= to confine it, and restart it and its pods"
                yield CheckResult("runtime", Severity.WARNING, text, hint)


def sees_node_processes(root: Path) -> bool:
    """Return whether /proc shows the node's processes, and not only those of one pod or one user.

    Kernel threads prove that it does. A node in a container, as with kind or systemd-nspawn, has none in its PID
    namespace, and is recognized by its init system, its kubelet or its container runtime.
    """
    first_process = read_process_name(root / "proc/1")
    if not first_process:  # /proc is missing, or mounted with hidepid
        return False
    names = map(read_process_name, list_processes(root / "proc"))
    if first_process in _INIT_NAMES or any(name.startswith(_NODE_DAEMONS) for name in names):
        return True

    return any(thread.is_kernel for thread in read_threads(root).values())


def warn_about_hidden_processes(check: str, subject: str, root: Path) -> CheckResult:
    """Return the result of a check that could not look for `subject` among the node's processes."""
    text = f"not checked: cannot look for {subject}, because {root / 'proc'} hides the node's processes"
    hint = (
        "run as root on the node, or in a pod with hostPID: true; if node.root is set, it must contain the node's /proc"
    )
    return CheckResult(check, Severity.WARNING, text, hint)


def check_conflicting_services(root: Path, agent_pids: Collection[int] = ()) -> Iterator[CheckResult]:
    """Check for processes that are known to interfere with CPU pinning.

    agent_pids: the PIDs of the agent that is being checked.
    """
    seen = {read_process_name(process) for process in list_processes(root / "proc") if is_root_process(process)}
    here = [name for name in _SERVICES if name in seen]
    others = list(find_conflicting_programs(root / "proc", agent_pids))
    others += find_dependent_programs(root / "proc")
    for other in others:
        yield CheckResult("services", Severity.WARNING, str(other), other.hint)
    for name in here:
        level, what, hint = _SERVICES[name]
        yield CheckResult("services", level, f"{name} is running: it {what}", hint)
    if not sees_node_processes(root):
        yield warn_about_hidden_processes("services", "conflicting programs", root)
    elif not here and not others:
        text = f"no conflicting process ({', '.join((*_SERVICES, *PINNING_PROGRAMS))} or a second pinfold)"
        yield CheckResult("services", Severity.OK, text)


def check_container_enforcement(status: Status) -> Iterator[CheckResult]:
    """Check that the kernel enforces the allocations of the running containers.

    status: the status of the running agent.
    """
    found = [CheckResult("containers", Severity.WARNING, status["notEnforced"])] if status["notEnforced"] else []
    found += _list_marked_pods(status, "notApplied", "containers", Severity.FAILURE, "pinfold docs guarantees")
    found += _list_marked_pods(status, "unverified", "containers", Severity.WARNING, "pinfold docs guarantees")
    text = f"the kernel enforces the allocations of all running containers ({status['enforcement']['applied']})"
    yield from found or [CheckResult("containers", Severity.OK, text)]


def check_agent_problems(status: Status, reported: Sequence[str] = ()) -> Iterator[CheckResult]:
    """List the readiness and every problem of the running agent, except those that other checks have `reported`."""
    if not status["ready"]:
        yield CheckResult("agent", Severity.FAILURE, "the agent is not ready", "fix the problems below")
    for problem in decode_problems(status):
        if problem not in reported:
            hint = "" if problem.remedy in problem else problem.remedy
            yield CheckResult(_CHECK_NAMES.get(problem.kind, "agent"), Severity.WARNING, str(problem), hint)


def check_pods(status: Status) -> Iterator[CheckResult]:
    """List the pods of the running agent that are marked, disturbed or rejected, or whose resize is not applied."""
    yield from _list_marked_pods(status, "misaligned", "devices", Severity.WARNING, "pinfold docs gpus")
    for kind in dict.fromkeys(mark["kind"] for pod in status["pods"] for mark in list_marks(pod)):
        if kind not in ("misaligned", "notApplied", "unverified"):  # see `check_container_enforcement`
            manual = "pinfold docs memory" if kind == "memoryNotPinned" else "pinfold docs troubleshooting"
            yield from _list_marked_pods(status, kind, "pods", Severity.WARNING, manual)
    resizes = [(pod, pod["resizeMessage"]) for pod in status["pods"] if pod["resizeMessage"]]
    yield from _list_pods(resizes, "not resized", "pods", Severity.WARNING, "pinfold docs resize")
    disturbed = [
        (pod, f"`pinfold explain {pod['namespace']}/{pod['name']}` shows the cause")
        for pod in attach_measurements_to_pods(status)["pods"]
        if has_interference(pod)
    ]
    yield from _list_pods(disturbed, "disturbed", "pods", Severity.WARNING, "pinfold docs troubleshooting")
    rejected = [(pod, pod["message"]) for pod in without_rejected_edits(status)["refused"] if pod["message"]]
    yield from _list_pods(rejected, "rejected", "pods", Severity.WARNING, "pinfold docs explain")


def _list_marked_pods(status: Status, kind: str, check: str, level: Severity, manual: str) -> list[CheckResult]:
    marks = [(pod, mark) for pod in status["pods"] for mark in list_marks(pod) if mark["kind"] == kind]
    causes = [(pod, describe_finding(mark)) for pod, mark in marks]
    return _list_pods(causes, marks[0][1]["label"], check, level, manual) if marks else []


def _list_pods(
    pods: Sequence[tuple[PodIdentity, str]], finding: str, check: str, level: Severity, manual: str
) -> list[CheckResult]:
    """Return one result for each of the first pods, with its cause. The last result points to a page of the manual.

    manual: the whole command that shows the page, so that a test can find the page's name in the source.
    """
    texts = [f"{pod['namespace']}/{pod['name']} {finding}: {format_cause(cause)}" for pod, cause in pods[:_LISTED_PODS]]
    if (more := len(pods) - _LISTED_PODS) > 0:
        texts.append(f"{format_count(more, 'more pod')}: {finding}")
    hint = f"run `pinfold status`, and see `{manual}`"
    return [
        CheckResult(check, level, text, hint if number == len(texts) else "") for number, text in enumerate(texts, 1)
    ]


def check_host_processes(
    cgroup_mount: Path,
    container_cgroups: Iterable[PurePosixPath],
    exclusive: CPUSet,
    root: Path = Path("/"),
    *,
    isolates_services: bool = False,
) -> Iterator[CheckResult]:
    """Check for host processes that are allowed to run on exclusive CPUs.

    container_cgroups: the cgroups that contain the containers' processes.
    root: contains the /proc of this process's PID namespace, from which affinities are read.
    isolates_services: whether host isolation is on for services.
    """
    if not exclusive:
        return
    try:
        hierarchy = detect_hierarchy(cgroup_mount)
        owners = {*hierarchy.list_pids(group) for group in container_cgroups if hierarchy.exists(group)}
        found = [process.info["name"] for process in find_host_processes_on_cpus(exclusive, owners)]
    except (AgentError, OSError) as error:
        yield CheckResult("strangers", Severity.WARNING, f"cannot list processes: {error}", "run as root")
        return
    if not found and not sees_node_processes(root):
        yield warn_about_hidden_processes("strangers", "host processes on exclusive CPUs", root)
        return
    if not found:
        yield CheckResult("strangers", Severity.OK, f"no host process can run on the exclusive CPUs {exclusive}")
        return
    names = Counter(found)
    shown = ", ".join(name for name, _ in names.most_common(6)) + (", ..." if len(names) > 6 else "")
    subject = format_count(len(found), "host process", "host processes")
    text = f"{subject} can run on the exclusive CPUs {exclusive}: {shown}"
    if hierarchy.version == 1:
        hint = hint_for_deployment(
            on_host="run `pinfold host-services --apply` to confine host services to the reserved CPUs",
            in_pod="add the systemd drop-ins that `pinfold host-services` prints to the node's image",
        )
    elif isolates_services:
        hint = (
            "start or restart the pinned workloads; `pinfold status` shows what host isolation waits for or cannot move"
        )
    else:
        hint = "set enforcement.hostIsolation: true"
    yield CheckResult("strangers", Severity.WARNING, text, hint)


def check_host_units(confinements: Sequence[Confinement], units: UnitSettings, state: State) -> Iterator[CheckResult]:
    """Check that the host's units with `CPUAffinity=` or `AllowedCPUs=` have CPUs that are not exclusive.

    units: says which settings could not be read.
    """
    warn, exclusive = partial(CheckResult, "host-units", Severity.WARNING), state.grants.cpu.held
    found = [warn(f"not checked: {name}: {error}", error.hint) for name, error in units.errors.items()]
    found += [warn(f"not checked: {units.error}", units.error.hint)] if units.error is not None else []
    found += [warn(text, advise_on_conflict(text, state)) for text in describe_conflicts(confinements, state)]
    online = exclusive | state.grants.cpu.default
    found += [
        warn(f"{each} includes exclusive {format_cpus(taken)}, which host isolation takes from it", CONFLICT_HINT)
        for each in confinements
        if is_narrow(each.cpus, online) and (taken := each.cpus & exclusive) and taken != each.cpus
    ]
    names = join_names(list(map(str, confinements)), _LISTED_UNITS)
    text = f"no conflict with exclusive CPUs: {names}" if names else "no unit sets CPUAffinity= or AllowedCPUs="
    yield from found or [CheckResult("host-units", Severity.OK, text)]


def check_system_clock(root: Path, now_seconds: float, state_files: Iterable[Path]) -> Iterator[CheckResult]:
    """Check that the clock is set, has not gone backwards, and uses a fast clock source.

    state_files: the state files, whose modification times must not be in the future.
    """
    source = _read_text(root / "sys/devices/system/clocksource/clocksource0/current_clocksource")
    if now_seconds < _EARLIEST_SECONDS:
        yield CheckResult(
            "clock",
            Severity.FAILURE,
            "the system clock is not set",
            "set the clock, or start time synchronization before the agent",
        )
        return
    for path in state_files:
        try:
            ahead = path.stat().st_mtime - now_seconds
        except OSError:
            continue
        if ahead > 60:
            text = f"{path} was modified {ahead:.0f} s in the future: the clock went backwards"
            yield CheckResult(
                "clock",
                Severity.WARNING,
                text,
                "check time synchronization; pinfold's occupancy reports stay in order regardless",
            )
    if source in ("acpi_pm", "jiffies", "hpet"):
        text = f"clock source {source} is slow, which adds latency to workloads that read the time"
        yield CheckResult("clock", Severity.WARNING, text, "check the kernel log to see why tsc is not used")
        return
    yield CheckResult("clock", Severity.OK, f"clock source {source or 'unknown'}")


def _path_exists(path: Path) -> bool:
    try:
        return exists(path)
    except OSError:
        return False


def check_writable_directories(paths: Mapping[str, Path]) -> Iterator[CheckResult]:
    """Check the permissions and free space of the directories that the agent writes to.

    paths: configuration key -> directory.
    """
    for key, path in paths.items():
        there = next(each for each in (path, *path.parents) if _path_exists(each))
        if not os.access(there, os.W_OK | os.X_OK):
            hint = "run as root, or make the agent's user the owner of the directory"
            yield CheckResult("directories", Severity.FAILURE, f"{key}: {there} is not writable", hint)
            continue
        free = shutil.disk_usage(there).free
        if free < GOOD_FREE_BYTES:
            level = Severity.FAILURE if free < MIN_FREE_BYTES else Severity.WARNING
            yield CheckResult(
                "directories", level, f"{key}: only {free >> 20} MiB free on {there}", "free up disk space"
            )
        else:
            yield CheckResult("directories", Severity.OK, f"{key}: {there}")


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip("\0 \n")
    except OSError:
        return ""
