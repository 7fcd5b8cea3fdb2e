"""Every name in earlier_names.txt still works, including its parameters and members.

In that file, an unindented line is a module. The lines below it are `name`, `name(parameters)`, where `=0` stands for
any default, or `Class: members`. A module may be listed once for each release.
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
from pathlib import Path
from typing import Any

import pytest

from agent import moved
from agent.model.queue import Queue
from tests.policy.cpu_machines import regular

LIST = Path(__file__).with_name("earlier_names.txt")


def modules() -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for block in re.split(r"\n(?=\S)", LIST.read_text(encoding="utf-8").strip()):
        module, *lines = block.split("\n")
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
        name, _, members = line.partition(": ")
        name, _, parameters = name.partition("(")
        found, told = import_with_warnings(module, name)
        home = getattr(found, "__module__", None)
        if inspect.isclass(found) and str(home).startswith("agent."):
            assert getattr(sys.modules[str(home)], found.__name__) is found, f"{module}.{name} is a second {found}"
            fields = getattr(found, "__dataclass_fields__", ())
            for member in set(members.split()) - set(fields):
                inspect.getattr_static(found, member)  # AttributeError names it
        if module in moved.MODULES:
            assert told, f"{module}.{name}: no warning"
        if parameters:
            assert_accepts_parameters(found, parameters.removesuffix(")"), f"{module}.{line}")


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
    assert found.__module__ == "agent.policy.admission.result"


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
