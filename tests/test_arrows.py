"""Imports follow the layers in docs/architecture.md, and the pure packages do no I/O."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
AGENT = ROOT / "agent"

PURE = ("model", "policy", "formats", "queues", "replay", "fleet")
EDGES = ("node", "kube", "serve")
BELOW = {
    "model": set(),
    "policy": {"model"},
    "formats": {"model", "policy", "proto"},
    "queues": {"model", "policy", "formats"},
    "replay": {"model", "policy", "formats", "queues"},
    "node": {"file_sizes", "model", "policy", "formats", "queues", "proto", "process"},
    "fleet": {"model", "policy", "formats", "queues", "replay"},
    "kubectl": {"model", "policy", "formats", "fleet", "commands", "cli", "version"},
    "kube": {"file_sizes", "model", "policy", "formats", "queues", "proto", "process"},
    "serve": {"model", "policy", "formats", "queues", "proto", "process"},
    "config": {"file_sizes", "model", "formats"},
    "client": {"model", "proto"},
    "accountant": {
        "file_sizes",
        "model",
        "formats",
        "queues",
        "proto",
        "kube",
        "serve",
        "config",
        "log",
        "process",
    },
    "migration": {
        "model",
        "policy",
        "formats",
        "node",
        "kube",
        "serve",
        "config",
        "daemon",
        "setup",
        "log",
        "process",
    },
    "setup": {"config", "formats", "kube", "log", "model", "node", "policy", "process", "serve"},
    "extender": {"fleet", "formats", "kube", "serve", "log", "process"},
    "daemon": {
        "model",
        "policy",
        "formats",
        "fleet",
        "replay",
        "node",
        "kube",
        "serve",
        "accountant",
        "setup",
        "config",
        "log",
        "process",
    },
}
# modules with side effects: files, processes, clocks, randomness, environment, logging, network
IMPURE = {
    "os", "io", "sys", "time", "random", "secrets", "socket", "subprocess", "threading", "asyncio", "logging", "pathlib",
    "shutil", "tempfile", "signal", "fcntl", "select", "selectors", "http", "urllib", "uuid", "grpc", "jeepney", "psutil",
    "pyudev", "click", "multiprocessing", "concurrent", "ctypes",
}  # fmt: skip
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__"}


def modules(room: str) -> list[Path]:
    return sorted((AGENT / room).rglob("*.py"))


def imports(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            if node.module != "pathlib":
                yield node.module or ""
            if node.module in ("agent", "pathlib"):
                yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.parametrize("room", sorted(BELOW))
def test_package_imports_only_lower_layers(room: str) -> None:
    assert modules(room), f"agent/{room} is empty"
    allowed = BELOW[room] | {room, "errors", "__version__"}
    for path in modules(room):
        for name in imports(path):
            parts = name.split(".")
            if parts[0] == "agent" and len(parts) > 1:
                assert parts[1] in allowed, f"{path.relative_to(ROOT)} imports {name}"


@pytest.mark.parametrize("room", PURE)
def test_pure_packages_import_no_io_modules(room: str) -> None:
    for path in modules(room):
        for name in imports(path):
            impure = name.split(".")[0] in IMPURE and name != "pathlib.PurePosixPath"  # PurePosixPath does no I/O
            assert not impure, f"{path.relative_to(ROOT)} imports {name}"


@pytest.mark.parametrize("room", PURE)
def test_pure_packages_call_no_io_functions(room: str) -> None:
    for path in modules(room):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in IMPURE_CALLS, f"{path.relative_to(ROOT)}:{node.lineno} calls {node.func.id}"
            assert not isinstance(node, ast.Global), f"{path.relative_to(ROOT)}:{node.lineno} writes a global"


def test_io_packages_do_not_import_each_other() -> None:
    for room in EDGES:
        assert not BELOW[room] & set(EDGES)


def test_queue_packages_import_only_lower_layers() -> None:
    layers = ["rules", "scheduler", "accounting", "host", "output"]
    for index, layer in enumerate(layers):
        assert modules(f"queues/{layer}")
        later = tuple(f"agent.queues.{each}" for each in layers[index + 1 :])
        for path in modules(f"queues/{layer}"):
            assert not [name for name in imports(path) if name.startswith(later)], path
