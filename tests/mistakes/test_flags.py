"""No mistake in a command line of the guides is silent.

Every command line is parsed. Those that only read are also run, beside an agent that has the guides' pods.
"""

from __future__ import annotations

import random
import re
import shutil
from dataclasses import replace
from functools import cache

import click
import pytest

from agent.cli import cli
from tests.mistakes import inputs
from tests.mistakes.changes import Mistake, misspell
from tests.mistakes.configurations import install
from tests.mistakes.verdicts import Outcome, check_mistakes, run, why_silent
from tests.support.agents import pod_text, queued_pod_text, running

READS_ONLY = re.compile(
    r"status|explain|occupancy|docs|replay|config show|queues (?!serve)|checkpoint (repair|export) .*--plan"
)
# Values for the guides' placeholders, and filters that the guides mention without a complete command.
PLACEHOLDERS = {"POD": "example", "NAME": "vision"}
MORE_COMMANDS = (
    "occupancy db --queue prod",
    "occupancy --namespace default",
    "status --namespace default",
    "queues status cluster.yaml --queue vision",
    "explain db --namespace default",
)
_VALUE = r": (?!-|(pin|unpin|exec|queues|check-resize):)\S+: [a-z ]+: "  # the changed word is no option or command
EXCEPTIONS = {
    rf"(un)?pin .*{_VALUE}": "it would change this machine; test_pin.py has wrong units and sizes",
    rf"exec .*{_VALUE}": "it would change this machine's cgroups; the agent's tests have wrong pods and containers",
    r"run .*: \./try: |gather .*: \w+\.tar\.gz: ": "the command creates this path, and prints it",
    r"checkpoint export .* --apply: 1\.36: ": "it would change this machine; the same mistakes are made with --plan",
    rf"queues check-resize --server .*{_VALUE}": "no test may contact another address; the same mistakes are made with a file",
    r"queues check-resize .*: main\.cpu=[0-9]+(Gi|999)$": "it is a valid amount, and the answer shows it in CPUs",
    r"queues serve .*kubeconfig=F[A-Z]*$": "FILE is a placeholder; test_configuration.py has a missing kubeconfig",
    r".*: -o: doubled letter": "`-oo` is `-o o`, and the usage error names the word after it",
}


def parse(arguments):
    """Return the usage error of a command line, or else its parameters. The command is not run."""

    @click.command()
    def parse_only():
        context, name, command, rest = None, "pinfold", cli, list(arguments)
        while isinstance(command, click.Group) and rest:
            context = click.Context(command, context, info_name=name)
            name, command, rest = command.resolve_command(context, rest)
        parameters.update(command.make_context(name, rest, context).params)

    parameters = {}
    status, text = run(parse_only)
    return Outcome((status, parameters), text)


def make_mistakes(arguments):
    line = " ".join(arguments)
    own = arguments[: arguments.index("--")] if "--" in arguments else arguments
    for index, word in enumerate(own):
        if word == "-":
            continue
        changes = list(misspell(word, random.Random(f"{line} {index}")))
        if word.startswith("--"):
            changes.append(("separator", word[1:]))
        elif re.fullmatch(r"(.*=)?[0-9]+", word):
            changes += [("quantity for a number", f"{word}Gi"), ("name that does not exist", f"{word}999")]
        elif re.fullmatch(r"[0-9]+[MG]i", word):
            changes.append(("missing unit", word[:-2]))
        for kind, other in changes:
            option = own[index - 1] if index and own[index - 1].startswith("-") and word[0] != "-" else ""
            parts = [part for part in re.split(r"[=,]", other) if part not in re.split(r"[=,]", word)]
            names = (other, *parts, *(part.partition(".")[0] for part in parts if "=" in word), *filter(None, [option]))
            yield Mistake(kind, f"{line}: {word}", names, [*arguments[:index], other, *arguments[index + 1 :]])


@pytest.fixture
def agent(tmp_path, monkeypatch):
    shutil.copy(inputs.ROOT / "examples/queues/cluster.yaml", tmp_path)
    (tmp_path / "try").mkdir()
    for name in ("server.yaml", "solver.yaml", "web.yaml"):
        (tmp_path / name).write_text(inputs.written_files()[name])
    (tmp_path / "try/example.yaml").write_text(pod_text("example", "1"))
    (tmp_path / "manifests").mkdir()
    names = ("example", "pinned", "redis-server", "train", "vm1")
    pods = [*(pod_text(name, "1") for name in names), queued_pod_text("db", "1", "prod")]
    (tmp_path / "manifests/pods.yaml").write_text("---\n".join(pods))
    with running(tmp_path) as agent:
        agent.until_pod("db")
        install(tmp_path, "config.yaml", (tmp_path / "config.yaml").read_text())
        monkeypatch.setenv("PINFOLD_SOCKET", str(tmp_path / "control.sock"))
        for name in ("node.tar.gz", "support.tar.gz"):
            assert run(cli, "gather", "-o", name).result == 0
        yield agent


def test_mistake_in_a_command_line_is_named(request, agent):
    @cache
    def run_correct(*arguments):
        return run(cli, *arguments)

    def judge(arguments, mistake):
        correct, mistaken = parse(arguments), parse(mistake.document)
        if arguments[:2] == ["queues", "serve"] and mistake.document[:2] == arguments[:2] and mistaken.result[0] == 0:
            arguments = ["config", "show", *arguments[2:]]  # which reads the same options, and starts no server
            mistake = replace(mistake, document=["config", "show", *mistake.document[2:]])
        can_run = READS_ONLY.match(" ".join(arguments)) and not {"-", "--server"} & set(arguments)
        if mistaken.result[0] == 0 and mistaken != correct and can_run:
            correct, mistaken = run_correct(*arguments), run(cli, *mistake.document)
            correct, mistaken = Outcome(correct, correct.text), Outcome(mistaken, mistaken.text)
        return why_silent(mistake, correct, mistaken)

    lines = [*inputs.commands(), *map(str.split, MORE_COMMANDS)]
    lines = [[PLACEHOLDERS.get(word, word) for word in arguments] for arguments in lines]
    complete = [arguments for arguments in lines if parse(arguments).result[0] == 0]
    cases = ((arguments, mistake) for arguments in complete for mistake in make_mistakes(arguments))
    check_mistakes(request, cases, judge, EXCEPTIONS, sample_size=150)
