"""Every name in earlier_names.txt still works, including its parameters and members.

In that file, an unindented line is a module, or a comment that names a release. The lines below a module are `name`,
`name(parameters)`, where `=0` stands for any default, or `Class: members`. Each release lists only the lines that
earlier releases lack, which may be none. earlier_names.py writes the file; a name that no listed release had does
not belong in it.
"""

from __future__ import annotations

import importlib
import inspect
import pickle
import re
import subprocess
import sys
import warnings
from collections.abc import Iterator
from typing import Any

import pytest

from agent import moved
from agent.model.queue import Queue
from tests.compatibility.earlier_names import LIST, RELEASES, members
from tests.policy.cpu_machines import regular


def modules() -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for block in re.split(r"\n(?=\S)", LIST.read_text(encoding="utf-8").strip()):
        module, *lines = block.split("\n")
        if not module.startswith("#"):
            found.setdefault(module, []).extend(line.strip() for line in lines)
    return found


def import_with_warnings(module: str, name: str) -> tuple[Any, list[str]]:
    """Import a name, and return the object and the warnings that were emitted."""
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        found: Any = importlib.import_module(module)
        for part in name.split("."):
            found = getattr(found, part)
    assert all(each.category is DeprecationWarning and each.filename == __file__ for each in seen)
    return found, [str(each.message) for each in seen]


def argument_combinations(parameters: str) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yield ways to call a function: all positional, all by keyword, and required only. Each value is its parameter's name."""
    signature = inspect.signature(eval(f"lambda {parameters}: 0"))
    known = [each for each in signature.parameters.values() if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    for chosen in (known, [each for each in known if each.default is each.empty]):
        by_place = [each.name for each in chosen if each.kind is not each.KEYWORD_ONLY]
        yield by_place, {each.name: each.name for each in chosen if each.kind is each.KEYWORD_ONLY}
    placed = [each.name for each in known if each.kind is each.POSITIONAL_ONLY]
    yield placed, {each.name: each.name for each in known if each.kind is not each.POSITIONAL_ONLY}


@pytest.mark.parametrize(("module", "lines"), modules().items(), ids=modules())
def test_every_deprecated_name_resolves_to_its_replacement(module: str, lines: list[str]) -> None:
    for line in lines:
        name, _, listed = line.partition(": ")
        name, _, parameters = name.partition("(")
        found, told = import_with_warnings(module, name)
        home = getattr(found, "__module__", None)
        if inspect.isclass(found) and str(home).startswith("agent."):
            assert getattr(sys.modules[str(home)], found.__name__) is found, f"{module}.{name} is a second {found}"
        if listed:
            assert set(listed.split()) - members(found) - set(dir(found)) == set(), f"{module}.{name} lacks members"
        if module in moved.MODULES:
            assert told, f"{module}.{name}: no warning"
        if parameters:
            assert_accepts_parameters(found, parameters.removesuffix(")"), f"{module}.{line}")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_star_import_defines_every_released_name() -> None:
    for module, lines in modules().items():
        if module == "pinfold.proto":  # in every release, it loads its messages on first use
            continue
        imported: dict[str, Any] = {}
        exec(f"from {module} import *", imported)
        names = {re.split(r"\W", line)[0] for line in lines}
        assert names - imported.keys() == set(), module


def assert_accepts_parameters(found: Any, parameters: str, line: str) -> None:
    signature = inspect.signature(found)
    renamed = moved.INSIDE.get(f"{found.__module__}.{found.__qualname__}", {})
    for args, kwargs in argument_combinations(parameters):
        try:
            bound = signature.bind(*args, **{renamed.get(name, name): value for name, value in kwargs.items()})
        except TypeError as error:
            pytest.fail(f"{line}: {error}; today {signature}")
        got = {name: value for name, value in bound.arguments.items() if isinstance(value, str)}
        assert got == {renamed.get(value, value): value for value in got.values()}, f"{line}: today {signature}"
        if renamed.keys() & kwargs.keys():  # a signature does not show whether the old keywords are translated
            assert got.items() <= received_arguments(found, args, kwargs).items(), line


def received_arguments(found: Any, args: list[str], kwargs: dict[str, str]) -> dict[str, Any]:
    """Call a function or class, stop the call before its body runs, and return the arguments that reached the body."""
    body = found
    if inspect.isclass(found):
        body = found.__new__ if issubclass(found, tuple) else found.__init__
    code = inspect.unwrap(body).__code__

    class StoppedError(Exception):
        pass

    def stop(frame, event, _):
        if event == "call" and frame.f_code is code:
            raise StoppedError(dict(frame.f_locals))

    previous = sys.getprofile()
    sys.setprofile(stop)
    try:
        with pytest.raises(StoppedError) as stopped:
            found(*args, **kwargs)
    finally:
        sys.setprofile(previous)
    return stopped.value.args[0]


def test_list_has_the_names_of_every_release() -> None:
    listed = re.findall(r"^# (.+) \((\w+)\)$", LIST.read_text(encoding="utf-8"), re.MULTILINE)
    assert {commit: release for release, commit in listed} == RELEASES


@pytest.mark.long
@pytest.mark.parametrize(("reason", "location"), [("why", "place"), ("reason", "location")], ids=["0.1.0", "0.2.0"])
def test_exceptions_accept_the_keywords_of_each_release(reason: str, location: str) -> None:
    """Runs in a new process, because a program that uses these names has not imported `agent.moved`."""
    program = f"""
from agent.formats.parsing.fields import FieldError
from agent.formats.stored.kubelet_files.go_types import GoCPUSetError
from agent.formats.queues.queue_objects import QueueObjectError
print(GoCPUSetError("3-1", {reason}="descending range"))
print(QueueObjectError("Queue", "team", FieldError("spec", "is missing"), {location}="queues.yaml:7"))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120).splitlines() == [
        "CPU set '3-1': descending range",
        "queues.yaml:7: Queue team: spec: is missing",
    ]


def test_deprecation_warning_contains_the_new_name() -> None:
    _, told = import_with_warnings("agent.policy.judgement", "judge")
    assert told == ["agent.policy.judgement.judge is now agent.policy.admission.pod.admit_pod"]


def test_deprecated_member_and_parameter_names_work() -> None:
    from agent.policy.admission.explain import Derivation
    from agent.queues.accounting.accountant import Accountant

    with pytest.deprecated_call(match="Accountant.hear is now mark_alive"):
        assert Accountant.hear is Accountant.mark_alive  # type: ignore[attr-defined]
    fields = dict.fromkeys(("pod", "admitted", "reason", "message", "hint", "resources", "merges", "exact"))
    explained = Derivation(**fields, claims="what it asks for")  # type: ignore[arg-type, call-arg]
    with pytest.deprecated_call(match="Derivation.claims is now exclusive_requests"):
        assert explained.claims == explained.exclusive_requests == "what it asks for"  # type: ignore[attr-defined]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_deprecated_names_without_a_replacement_still_work() -> None:
    reserved, ledger = importlib.import_module("agent.queues.reserved"), importlib.import_module("agent.queues.ledger")
    size = importlib.import_module("agent.queues.resize_growth").CPUMemory
    queues = {"team": Queue("team", "root"), "root": Queue("root", "")}
    hold = reserved.Hold("team", True, 5, 7)
    held = reserved.Reserved(queues).plus([hold, reserved.Hold("team", False, 2, 0)])
    assert held.amounts["root"] == (size(7, 7), size(2, 0))
    assert held.plus([-hold]).amounts["root"] == (size(2, 0), size(2, 0))
    assert ledger.Reservation("default/web", "team", True, size(5, 7), size(0, 0), 1.0).hold == hold
    assert reserved.queue_path("team", queues) == ["team", "root"]
    for kind, module in importlib.import_module("agent.replay.kinds").MODULES.items():
        assert callable(importlib.import_module(module).replay), kind


@pytest.mark.parametrize("spread", ["spread_cores", "distribute_across_cores"])
def test_deprecated_cpu_selection_functions_accept_old_keyword_arguments(spread: str) -> None:
    topology = regular(8, sockets=2, numa=2, smt=2)
    packed, _ = import_with_warnings("agent.policy.cpu_packed", "pick_packed")
    distributed, _ = import_with_warnings("agent.policy.cpu_distributed", "pick_distributed")
    assert packed(topology, 0xFF, 2, prefer_uncore=False, **{spread: True}) == 0b11
    assert distributed(topology, 0xFF, 4, group_size=2, min_numa_nodes=2, **{spread: False}) == 0b01010101


def test_pickles_from_earlier_releases_load() -> None:
    with pytest.deprecated_call():
        found = pickle.loads(b"cagent.policy.verdict\nVerdict\n.")
    assert found.__module__ == "agent.policy.allocation.result"


@pytest.mark.parametrize(
    "module", ["agent.policy.verdict", "agent.policy.admission", "agent.queues.rules.tree", "agent.policy"]
)
def test_unknown_name_is_still_an_error(module: str) -> None:
    with pytest.raises(AttributeError, match=f"'{module}' has no attribute 'nothing'"):
        _ = importlib.import_module(module).nothing
    with pytest.raises(ImportError):
        exec(f"from {module} import nothing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module(f"{module}.nothing")


@pytest.mark.long
@pytest.mark.parametrize(
    "command", [["--version"], ["explain", "--help"], ["config", "check", "--help"], ["run", "--help"]]
)
def test_commands_import_no_deprecated_name(command: list[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-X", "importtime", "-m", "agent", *command], capture_output=True, text=True, check=True
    )
    assert "agent.cli" in done.stderr
    assert "agent.moved" not in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("policy.admission", "NO_LOCALITY"),
        ("policy.repair", "plan_repair"),
        ("policy.resize", "judge_resize"),
        ("queues.accounting", "Accounting"),
    ],
)
def test_deprecated_names_resolve_in_already_imported_packages(module, name):
    program = f"import agent.accountant.server, agent.daemon.run; from agent.{module} import {name}"
    subprocess.run([sys.executable, "-W", "ignore", "-c", program], check=True, timeout=120)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("gc_freeze", "GarbageCollectionPolicy"),
        ("hand_back", "unpin_node"),
        ("handover_export", "export_state_to_kubelet"),
        ("migrate", "NodeInfo"),
        ("handover_settings", "build_kubelet_settings"),
        ("interning", "disable_string_interning"),
        ("state_files", "read_state"),
    ],
)
def test_modules_that_are_not_commands_keep_their_paths_in_the_commands_package(module: str, name: str) -> None:
    found, told = import_with_warnings(f"agent.commands.{module}", name)
    assert told == [f"agent.commands.{module}.{name} is now {found.__module__}.{name}"]
