"""Help and completion import no command's work, and a command imports only what its run needs."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator

import click
import pytest

from pinfold.commands import kubectl
from pinfold.commands.cli import cli
from tests.harness.agents import TWO_SOCKETS, pod_text

pytestmark = pytest.mark.long(light=True)

# Runs each line of standard input in a process of its own, and prints the modules that it has added to those of `pinfold --help`.
PROGRAM = """
import os, sys
from pinfold.commands import cli

for line in sys.stdin.read().splitlines():
    if os.fork():
        assert os.wait()[1] == 0, line
        continue
    before, (program, *words) = set(sys.modules), line.split()
    if words[-1] == "TAB":
        typed = " ".join([program, *words[:-1], ""])
        os.environ.update(COMP_WORDS=typed, COMP_CWORD=str(len(words)), _PINFOLD_COMPLETE="bash_complete")
    if program == "kubectl":
        from pinfold.commands import kubectl as cli
    try:
        cli.main(words)
    finally:
        print(line, *set(sys.modules) - before, sep=",", file=sys.stderr)
"""
MAX_OWN_MODULES = 20


def list_commands(command: click.Command, words: str) -> Iterator[str]:
    yield words
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from list_commands(command.get_command(context, name), f"{words} {name}")


def find_added_modules(lines: list[str]) -> dict[str, list[str]]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PINFOLD")}
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        input="\n".join(lines),
        capture_output=True,
        text=True,
        env=environment,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    added = {line: modules for line, *modules in (each.split(",") for each in result.stderr.splitlines())}
    assert list(added) == lines
    return added


def test_help_and_completion_of_every_command_import_few_modules_and_no_library():
    lines = [f"{words} {last}" for words in list_commands(cli, "pinfold") for last in ("--help", "TAB")]
    lines += [f"{words} --help" for words in list_commands(kubectl.cli, "kubectl")]
    assert "pinfold queues serve TAB" in lines
    for line, modules in find_added_modules(lines).items():
        packages = [name.partition(".")[0] for name in modules]
        assert set(packages) - sys.stdlib_module_names <= {"pinfold", "click"}, line
        assert packages.count("pinfold") <= MAX_OWN_MODULES, (line, sorted(modules))


def test_completion_of_a_command_name_imports_no_command():
    (modules,) = find_added_modules(["pinfold TAB"]).values()
    assert [name for name in modules if name.startswith("pinfold")] == []


@pytest.mark.parametrize(
    ("words", "status", "limit", "unneeded"),
    [
        ("explain --sample {pod}", 0, 275, ()),
        ("config check --config {config}", 0, 165, ("ssl",)),
        ("doctor --config {config}", 0, 260, ()),
        ("checkpoint show {pod}", 1, 85, ("pydantic", "yaml")),
    ],
)
def test_command_imports_only_what_it_needs(tmp_path, words, status, limit, unneeded):
    sockets = {key: {"socket": str(tmp_path / key)} for key in ("podResources", "nodeService", "control")}
    settings = {
        **sockets,
        "node": {"root": str(TWO_SOCKETS)},
        "state": {"directory": str(tmp_path / "state")},
        "sources": {"manifests": {"path": str(tmp_path)}},
        "enforcement": {"backend": "none"},
        "http": {"port": 0},
    }
    (config := tmp_path / "config.json").write_text(json.dumps(settings))
    (pod := tmp_path / "pod.yaml").write_text(pod_text("web", "2"))
    command = [sys.executable, "-X", "importtime", "-m", "pinfold", *words.format(pod=pod, config=config).split()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    packages = re.findall(r"^import time:.*\| +(\w+)", result.stderr, re.MULTILINE)
    assert result.returncode == status, result.stdout
    assert not {"grpc", "google", "urllib3", "rich", *unneeded}.intersection(packages)
    assert packages.count("pinfold") <= limit


@pytest.mark.parametrize(
    ("module", "used_before"),
    [("uninstall", "read_config Removal"), ("exec", "detect_container_engine run_in_cgroups Process")],
)
def test_command_that_outlasts_the_installation_has_nothing_left_to_load(module, used_before):
    """`uninstall` deletes the program, and an upgrade can replace it while the command of `exec` runs."""
    program = f"""
import inspect, sys
from pinfold.commands import {module} as module

for name in {used_before.split()}:
    getattr(module, name)
before = set(sys.modules)
inspect.getmembers(module)  # resolves the other lazy imports
print(*set(sys.modules) - before)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == []
