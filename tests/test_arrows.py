"""Imports follow the layers in INTERNALS.md, and the pure packages do no I/O."""

from __future__ import annotations

import ast
import re
from collections import Counter
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
AGENT = ROOT / "agent"

PURE = ("model", "policy", "formats", "display", "queues", "replay", "fleet")
EDGES = ("node", "kube", "serve")
MAX_MODULES = 25  # in one directory, including __init__.py

# What each package or module at the root of agent/ may import, besides `errors`. It must be listed above.
MAY_IMPORT = {
    "__init__": "",
    "errors": "",
    "version": "",
    "manual": "",
    "examples": "",
    "proto": "",
    "process": "",
    "model": "",
    "client": "model proto",
    "policy": "model",
    "formats": "proto model policy",
    "display": "model policy formats",
    "queues": "model policy formats display",
    "replay": "model policy formats display queues",
    "fleet": "model policy formats display queues replay",
    "file_sizes": "model",
    "file_types": "",
    "log": "model display",
    "config": "model formats file_sizes file_types",
    "node": "proto process model policy formats display queues file_sizes file_types config",
    "kube": "proto process model policy formats queues file_sizes file_types",
    "serve": "proto process model policy formats display queues",
    "device_plugin": "proto process model policy log node serve",
    "setup": "process model policy formats log config node kube serve device_plugin",
    "accountant": "proto process model policy formats display queues file_sizes file_types log config kube serve",
    "extender": "process formats fleet log kube serve",
    "daemon": """process model policy formats display replay fleet file_types log config node kube serve setup accountant
        device_plugin queues""",
    "migration": "process model policy formats file_types log config node kube serve setup daemon",
    "installation": "model policy file_types config node setup device_plugin daemon migration",
    "commands": """version manual proto process model client policy formats queues replay file_sizes log config node kube
        display file_types serve setup accountant extender device_plugin daemon migration installation""",
    "cli": "version display log commands",
    "kubectl": "version model policy formats display fleet commands cli",
    "__main__": "process cli",
}

# The layers inside a package, lowest first. A subpackage or module may import only those of lower layers.
LAYERS = {
    "policy": [
        "discovery feature_gates go_text migration peak pod_sources refusal startup_taint",
        "pods topologymanager",
        "cpumanager",
        "host_units memorymanager node_fit",
        "managers",
        "avoidance eligibility grants",
        "preferences",
        "allocation differences",
        "marks",
        "resize",
        "room",
        "available",
        "admission",
        "repair",
        "cgroups",
        "host_isolation podresources reconcile runtime_status shortage",
        "dry_run interference_causes occupancy",
    ],
    "formats": ["parsing status_types", "served workloads", "queues results", "protocols stored"],
    "daemon": [
        "exit_reason problems",
        "decide",
        "features",
        "enforce",
        "inbox initial_state leaving memory_holds",
        "observe publish",
        "connections host_queues",
        "preflight",
        "config_watch",
        "status",
        "control",
        "queries",
        "loop",
        "servers",
        "run",
    ],
    "queues": ["rules", "scheduler", "accounting", "host", "output"],
}

# The optional features, and the only modules of daemon/ that may import them. The loop uses their hooks.
FEATURES = {
    "agent.queues.": "host_queues/",
    "agent.policy.reconcile.queue_gate.": "host_queues/",
    "agent.daemon.host_queues.": "host_queues/ preflight.py run.py",
    "agent.daemon.observe.host_workloads.": "control.py run.py",
    "agent.daemon.observe.resource_claims.": "run.py",
    "agent.daemon.enforce.sandboxes.": "enforce/specs.py run.py",
    "agent.daemon.enforce.unplaced_pods.": "run.py",
    "agent.daemon.memory_holds.": "run.py",
}

# modules with side effects: files, processes, clocks, randomness, environment, logging, network
IMPURE = {
    "os", "io", "sys", "time", "random", "secrets", "socket", "subprocess", "threading", "asyncio", "logging", "pathlib",
    "shutil", "tempfile", "signal", "fcntl", "select", "selectors", "http", "urllib", "uuid", "grpc", "jeepney", "psutil",
    "pyudev", "click", "multiprocessing", "concurrent", "ctypes",
}  # fmt: skip
# ruff's formatter puts each statement on a line of its own.
IMPORT = re.compile(r"^ *(from [\w.]+ import (?:\([^)]*\)|.*)|import [\w.]+(?: as \w+)?(?:  #.*)?$)", re.MULTILINE)
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__"}


def modules(package: str) -> list[Path]:
    return sorted((AGENT / package).rglob("*.py"))


@cache
def imports(path: Path) -> list[str]:
    """Return the full name of everything that a module imports, also inside functions and for type checking."""
    found = []
    statements = IMPORT.findall(path.read_text(encoding="utf-8"))  # cheaper than parsing the whole module
    for node in ast.parse("\n".join(statements)).body:
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            found += [f"{node.module}.{alias.name}" for alias in node.names]
    return found


@cache
def imports_between_members(package: Path) -> dict[str, dict[str, str]]:
    """Map each subpackage and module of a package to the others that it imports, each with one such import."""
    prefix = ".".join(package.relative_to(ROOT).parts) + "."
    members = {path: path.relative_to(package).parts[0].removesuffix(".py") for path in sorted(package.rglob("*.py"))}
    found: dict[str, dict[str, str]] = {member: {} for member in members.values()}
    for path, member in members.items():
        for name in imports(path):
            imported = name.removeprefix(prefix).partition(".")[0]
            if name.startswith(prefix) and imported in found and imported != member:
                found[member][imported] = f"{path.relative_to(ROOT)} imports {name}"
    return found


def test_every_package_has_a_rule() -> None:
    assert imports_between_members(AGENT).keys() == MAY_IMPORT.keys()


@pytest.mark.parametrize("package", MAY_IMPORT)
def test_package_imports_only_what_its_rule_allows(package: str) -> None:
    allowed = {"errors", *MAY_IMPORT[package].split()}
    assert [where for name, where in imports_between_members(AGENT)[package].items() if name not in allowed] == []


def test_rules_allow_only_lower_packages() -> None:
    for index, (package, allowed) in enumerate(MAY_IMPORT.items()):
        assert set(allowed.split()) <= set(list(MAY_IMPORT)[:index]), package


def test_directories_are_small_enough_to_read() -> None:
    sizes = Counter(str(path.parent.relative_to(AGENT)) for path in AGENT.rglob("*.py"))
    del sizes["commands"]  # one module for each command
    assert {directory: size for directory, size in sizes.items() if size > MAX_MODULES} == {}


def test_io_packages_do_not_import_each_other() -> None:
    for package in EDGES:
        assert set(MAY_IMPORT[package].split()).isdisjoint(EDGES), package


@pytest.mark.parametrize("package", LAYERS)
def test_members_of_a_layered_package_import_only_lower_layers(package: str) -> None:
    layer = {name: index for index, names in enumerate(LAYERS[package]) for name in names.split()}
    members = {name: each for name, each in imports_between_members(AGENT / package).items() if name != "__init__"}
    assert members.keys() == layer.keys(), "every subpackage and module needs a layer"
    upward = [where for name in members for other, where in members[name].items() if layer[other] >= layer[name]]
    assert upward == []


@pytest.mark.parametrize("feature", FEATURES)
def test_core_of_the_daemon_imports_no_feature(feature: str) -> None:
    allowed = tuple(FEATURES[feature].split())
    for path in modules("daemon"):
        if not str(path.relative_to(AGENT / "daemon")).startswith(allowed):
            assert [name for name in imports(path) if f"{name}.".startswith(feature)] == [], path


def test_no_package_has_an_import_cycle_at_any_depth() -> None:
    for package in sorted({path.parent for path in AGENT.rglob("*.py")}):
        members = imports_between_members(package)
        try:
            TopologicalSorter(members).prepare()
        except CycleError as error:
            pytest.fail("; ".join(members[importer][imported] for imported, importer in pairwise(error.args[1])))


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_import_no_io_modules(package: str) -> None:
    for path in modules(package):
        for name in imports(path):
            impure = name.split(".")[0] in IMPURE and name != "pathlib.PurePosixPath"  # PurePosixPath does no I/O
            assert not impure, f"{path.relative_to(ROOT)} imports {name}"


@pytest.mark.parametrize("package", PURE)
def test_pure_packages_call_no_io_functions(package: str) -> None:
    suspect = re.compile(rf"\b(global |({'|'.join(IMPURE_CALLS)})\()")
    for path in modules(package):
        source = path.read_text(encoding="utf-8")
        if not suspect.search(source):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in IMPURE_CALLS, f"{path.relative_to(ROOT)}:{node.lineno} calls {node.func.id}"
            assert not isinstance(node, ast.Global), f"{path.relative_to(ROOT)}:{node.lineno} writes a global"
