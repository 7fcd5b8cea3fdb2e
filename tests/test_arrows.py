"""The subjects import each other in one direction, the core imports no optional part, and decisions do no I/O."""

import ast
import re
from collections import Counter
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

SOURCE = Path(__file__).resolve().parents[1] / "agent/pinfold"
MAX_MODULES = 25  # in one directory, including __init__.py

# Lowest first. A subject may import only those before it.
SUBJECTS = """
    __init__ errors proto model client support
    topology policies pods checkpoints reconcile enforcement pins isolation explain podresources occupancy status
    config daemon parts startup tools commands __main__
""".split()  # noqa: SIM905
PART_USERS = {"startup", "tools", "commands"}

# The pure code: every directory with one of these names, and these paths.
PURE_DIRECTORIES = {"rules", "formats", "display"}
PURE_PATHS = (
    *("__init__.py", "errors.py", "model/", "policies/", "reconcile/", "support/parsing/"),
    *("topology/discovery.py", "topology/hardware.py", "topology/machine.py", "pods/desired.py", "pods/lint/"),
    *(
        "checkpoints/repair/",
        "explain/snapshot_encoding.py",
        "occupancy/annotations/",
        "occupancy/cluster/",
    ),
    *("podresources/encoding.py", "podresources/values.py", "podresources/view.py"),
    *("parts/queues/accounting/", "parts/queues/host/", "parts/queues/simulator/", "parts/queues/values.py"),
    *("tools/support_bundle/redaction.py", "tools/migration/timing.py", "tools/replay/"),
)

# The features in daemon/, and the only other modules there that may import them. The loop uses their hooks.
FEATURES = {
    "daemon/enforce/memory_reclaimer.py": (),
    "daemon/enforce/sandbox_updater.py": ("daemon/gate/specs.py",),
    "daemon/evictions/unplaced_pods.py": (),
    "daemon/observe/claim_watch.py": (),
    "daemon/pins/host_workloads.py": ("daemon/requests/changes.py",),
}

# modules with side effects: files, processes, clocks, randomness, environment, logging, network
IMPURE = {
    "os", "io", "sys", "time", "random", "secrets", "socket", "subprocess", "threading", "asyncio", "logging", "pathlib",
    "shutil", "tempfile", "signal", "fcntl", "select", "selectors", "http", "urllib", "uuid", "grpc", "jeepney", "psutil",
    "pyudev", "click", "multiprocessing", "concurrent", "ctypes",
}  # fmt: skip
PURE_NAMES = {"pathlib.PurePosixPath", "urllib.parse.quote"}  # in those modules, but without I/O
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__"}
# ruff's formatter puts each statement on a line of its own.
IMPORT = re.compile(
    r"^ *(?:lazy )?(from [\w.]+ import (?:\([^)]*\)|.*)|import [\w.]+(?: as \w+)?(?:  #.*)?$)", re.MULTILINE
)


@cache
def list_modules() -> list[str]:
    return sorted(path.relative_to(SOURCE).as_posix() for path in SOURCE.rglob("*.py"))


@cache
def list_imported_names(module: str) -> list[str]:
    """Return the full name of everything that a module imports, also lazily."""
    found = []
    statements = IMPORT.findall((SOURCE / module).read_text(encoding="utf-8"))  # cheaper than parsing the module
    for node in ast.parse("\n".join(statements)).body:
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module}: relative import"
            found += [f"{node.module}.{alias.name}" for alias in node.names]
    return found


@cache
def list_imports() -> list[tuple[str, str]]:
    """Return each module of pinfold with each other one that it imports."""
    modules, found = set(list_modules()), set()
    for module in modules:
        for name in list_imported_names(module):
            package, *parts = name.split(".")
            if package == "pinfold":
                whole, parent = Path(*parts), Path(*parts[:-1])
                files = (f"{whole}.py", str(whole / "__init__.py"), f"{parent}.py", str(parent / "__init__.py"))
                found.add((module, next(file for file in files if file in modules)))
    return sorted(found)


def get_subject(module: str) -> str:
    return module.partition("/")[0].removesuffix(".py")


def is_pure(module: str) -> bool:
    return module.startswith(PURE_PATHS) or not PURE_DIRECTORIES.isdisjoint(module.split("/"))


def test_the_lists_match_the_tree() -> None:
    assert {get_subject(module) for module in list_modules()} == set(SUBJECTS)
    assert [path for path in (*PURE_PATHS, *FEATURES) if not (SOURCE / path).exists()] == []
    assert [path.name for path in SOURCE.parent.iterdir() if any(path.rglob("*.py"))] == ["pinfold"]


def test_subjects_import_only_lower_subjects() -> None:
    floor = {module: SUBJECTS.index(get_subject(module)) for module in list_modules()}
    assert [(user, used) for user, used in list_imports() if floor[used] > floor[user]] == []


def test_only_the_startup_the_tools_and_the_commands_import_parts() -> None:
    users = {get_subject(user) for user, used in list_imports() if get_subject(used) == "parts"}
    assert users <= {"parts", *PART_USERS}


def test_the_loop_imports_no_feature() -> None:
    for user, used in list_imports():
        if used in FEATURES and get_subject(user) == "daemon":
            assert user in FEATURES[used], f"{user} imports {used}"


def test_no_package_has_an_import_cycle_at_any_depth() -> None:
    members: dict[str, dict[str, str]] = {}  # a package or module -> each sibling that it imports -> an example
    for user, used in list_imports():
        user_path, used_path = user.split("/"), used.split("/")
        depth = 1
        while depth < len(user_path) and user_path[:depth] == used_path[:depth]:
            depth += 1
        importer, imported = "/".join(user_path[:depth]), "/".join(used_path[:depth])
        if importer != imported:
            members.setdefault(importer, {})[imported] = f"{user} imports {used}"
    try:
        TopologicalSorter(members).prepare()
    except CycleError as error:
        pytest.fail("; ".join(members[importer][imported] for imported, importer in pairwise(error.args[1])))


def test_directories_are_small_enough_to_read() -> None:
    sizes = Counter(module.rpartition("/")[0] for module in list_modules())
    del sizes["commands"], sizes["proto"]  # one module for each command; generated code
    assert {directory: size for directory, size in sizes.items() if size > MAX_MODULES} == {}


def test_pure_modules_import_only_pure_modules() -> None:
    for user, used in list_imports():
        is_message = get_subject(used) == "proto" and not used.endswith("_grpc.py")
        assert not is_pure(user) or is_pure(used) or is_message, f"{user} imports {used}"
    for module in filter(is_pure, list_modules()):
        for name in list_imported_names(module):
            is_impure = name.split(".")[0] in IMPURE and name not in PURE_NAMES
            assert not is_impure, f"{module} imports {name}"


def test_pure_modules_call_no_io_functions() -> None:
    suspect = re.compile(rf"\b(global |({'|'.join(IMPURE_CALLS)})\()")
    for module in filter(is_pure, list_modules()):
        source = (SOURCE / module).read_text(encoding="utf-8")
        if not suspect.search(source):
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in IMPURE_CALLS, f"{module}:{node.lineno} calls {node.func.id}"
            assert not isinstance(node, ast.Global), f"{module}:{node.lineno} writes a global"
