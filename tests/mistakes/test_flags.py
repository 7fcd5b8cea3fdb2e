"""No mistake in a command line of the guides is silent.

Every command line is parsed. Those that only read are also run, beside an agent that has the guides' pods.
`pin` and `unpin` are run with a simulated systemd.
"""

import re
import shutil
from dataclasses import replace
from functools import cache

import click
import pytest

from pinfold.commands.cli import cli
from tests.harness.agents import pod_text, queued_pod_text, running
from tests.harness.service_node import Node
from tests.mistakes import inputs
from tests.mistakes.changes import make_command_mistakes
from tests.mistakes.configurations import install
from tests.mistakes.verdicts import Outcome, check_mistakes, run, why_silent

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
_VALUE = r": (?!(pin|unpin|exec|queues|check-resize):)\S+: value "  # the changed word is no option or command
EXCEPTIONS = {
    rf"(un)?pin .*{_VALUE}": "it would change this machine; the next test runs these commands",
    rf"exec .*{_VALUE}": "the agent looks up the pod and the container only if it manages cgroups",
    r"run .*: \./try: |gather .*: \w+\.tar\.gz: ": "the command creates this path, and prints it",
    r"checkpoint export .* --apply: 1\.36: ": "it would change this machine; the same mistakes are made with --plan",
    rf"queues \S+ --server .*{_VALUE}": "no test may contact another address; the same mistakes are made with a file",
    r"queues check-resize .*: main\.cpu=[0-9]+(Gi|999)$": "it is a valid amount, and the answer shows it in CPUs",
    r"queues serve .*kubeconfig=(?i:f[a-z]*)$": "FILE is a placeholder; test_configuration.py has a missing kubeconfig",
    r".*: -o: option \w+: -o\w$": "`-oo` is `-o o`, and the usage error names the word after it",
    r"run -v: -v: option \w+: -v\w$": "`-vs` is `-v -s`, and the usage error names `-s`",
}
PIN_EXCEPTIONS = {
    r"pin --container .*: db: value": "the container does not exist yet, so any name is valid; the output repeats it",
    r".*: value typo: [0-9]+[MG]$": "it is a valid amount of nearly the same size",
}


def parse(arguments):
    """Return the usage error of a command line, or else its parameters. The command is not run."""

    @click.command()
    def parse_only():
        context, name, command, rest = None, "pinfold", cli, list(arguments)
        while isinstance(command, click.Group) and rest:
            context = click.Context(command, context, info_name=name)
            name, command, rest = command.resolve_command(context, rest)
        defaults = {"directory": "."} if name == "host-services" else {}  # click would look at /etc/systemd
        parameters.update(command.make_context(name, rest, context, default_map=defaults).params)

    parameters = {}
    status, text = run(parse_only)
    return Outcome((status, parameters), text)


def list_command_lines():
    lines = [*inputs.commands(), *map(str.split, MORE_COMMANDS)]
    lines = [[PLACEHOLDERS.get(word, word) for word in arguments] for arguments in lines]
    return [arguments for arguments in lines if parse(arguments).result[0] == 0]


@pytest.fixture
def agent(tmp_path):
    shutil.copy(inputs.ROOT / "examples/queues/cluster.yaml", tmp_path)
    (tmp_path / "try").mkdir()
    for name in ("server.yaml", "solver.yaml", "web.yaml"):
        (tmp_path / name).write_text(dict(inputs.written_files())[name])
    (tmp_path / "try/example.yaml").write_text(pod_text("example", "1"))
    (tmp_path / "manifests").mkdir()
    names = ("example", "pinned", "redis-server", "train", "vm1")
    pods = [*(pod_text(name, "1") for name in names), queued_pod_text("db", "1", "prod")]
    (tmp_path / "manifests/pods.yaml").write_text("---\n".join(pods))
    with running(tmp_path) as agent:
        agent.until_pod("db")
        install(tmp_path, "config.yaml", (tmp_path / "config.yaml").read_text())
        assert run(cli, "gather", "-o", "node.tar.gz").result == 0
        shutil.copy(tmp_path / "node.tar.gz", tmp_path / "support.tar.gz")
        yield agent


def test_mistake_in_a_command_line_is_named(check, agent):
    @cache
    def run_correct(*arguments):
        return run(cli, *arguments)

    def judge(arguments, mistake):
        correct, mistaken = parse(arguments), parse(mistake.document)
        if arguments[:2] == ["queues", "serve"] and mistake.document[:2] == arguments[:2] and mistaken.result[0] == 0:
            arguments = ["config", "show", *arguments[2:]]  # which reads the same options, and starts no server
            mistake = replace(mistake, build=["config", "show", *mistake.document[2:]].copy)
        can_run = READS_ONLY.match(" ".join(arguments)) and not {"-", "--server"} & set(arguments)
        if mistaken.result[0] == 0 and mistaken != correct and can_run:
            correct, mistaken = run_correct(*arguments), run(cli, *mistake.document)
            correct, mistaken = Outcome(correct, correct.text), Outcome(mistaken, mistaken.text)
        return why_silent(mistake, correct, mistaken)

    cases = ((arguments, mistake) for arguments in list_command_lines() for mistake in make_command_mistakes(arguments))
    check(cases, judge, EXCEPTIONS, sample_size=80)


@pytest.mark.long
def test_mistake_in_a_value_of_pin_or_unpin_is_named(long_tier, tmp_path, monkeypatch):
    machine = Node(tmp_path)
    monkeypatch.setattr("pinfold.commands.pin.command._create_host_clients", lambda socket: machine.host)

    @cache
    def run_and_undo(*arguments):
        if arguments[0] == "unpin":
            machine.pin(cpu="1", container="--container" in arguments)
        before = machine.files()
        status, text = run(cli, *arguments)
        after = machine.files()
        assert status == 0 or after == before, arguments
        for manifest in machine.manifests.glob("pin-*.yaml"):
            machine.unpin(manifest.stem.removeprefix("pin-"), container="--container" in arguments)
        return Outcome((status, after), text)

    def judge(arguments, mistake):
        return why_silent(mistake, run_and_undo(*arguments), run_and_undo(*mistake.document))

    cases = []
    for arguments in list_command_lines():
        if arguments[0] in ("pin", "unpin"):
            name = parse(arguments).result[1]["name"]
            renamed = [re.sub("^[^.]+", "db", word) if word == name else word for word in arguments]  # the only unit
            mistakes = make_command_mistakes(renamed)
            cases += [(renamed, mistake) for mistake in mistakes if re.search(_VALUE, str(mistake))]
    with machine.manager.listening(), machine.agent(has_accountant=False):
        check_mistakes(cases, judge, PIN_EXCEPTIONS, sample_size=3, tier=long_tier)
