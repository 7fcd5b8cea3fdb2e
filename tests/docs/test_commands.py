"""Every `pinfold ...` command line in a page, help text or hint uses commands and options that exist."""

import importlib.util
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from benchmarks.__main__ import main as benchmarks
from pinfold.commands.cli import COMMANDS, cli
from pinfold.commands.kubectl import cli as plugin
from pinfold.commands.kubectl import normalize_arguments
from tests.docs.pages import PAGES, ROOT, command_lines, literals, name

_END = {"|", "||", "&", "&&", ";", ">", ">>", "<", "(", ")", "#"}
_HOLDER = re.compile(r"[A-Z][A-Z0-9_]*$|\.\.\.$|\$")  # POD, FILE, ..., $NODE
_TYPED = re.compile(r"(?:^\s*|[|&;(]\s*|\s--\s+|--unit=\w+\s+|bin/)pinfold\s+(?=[a-z-])")
_TOLD = re.compile(r"`(pinfold [^`]+)`|: (pinfold (?!is )[a-z-]+(?: [a-z-]+)?(?: -[^,;:)]*)?)")


def words(line: str) -> list[str]:
    """Return the words of the first simple command, without comments and redirections."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = "#"
    found: list[str] = []
    try:
        for word in lexer:
            if word in _END:
                break
            found.append(word)
    except ValueError:  # an apostrophe of a sentence
        pass
    return found


def commands(line: str) -> Iterator[list[str]]:
    """The pinfold commands of a line, each with its arguments."""
    for start in _TYPED.finditer(line):
        yield words(line[start.end() :])


def usage_error(arguments: list[str], command: click.Command = cli) -> str | None:
    """Return the usage error of a command line, or None if it is valid. Placeholders are not validated."""
    context = click.Context(command)
    while isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
        if _HOLDER.match(arguments[0]):
            return None
        found = command.get_command(context, arguments[0])
        if found is None:
            return f"no command {arguments[0]!r}"
        command, context = found, click.Context(found, context, info_name=arguments[0])
        arguments = arguments[1:]
    try:
        values, rest, _ = command.make_parser(context).parse_args(list(arguments))
    except click.BadOptionUsage:  # a sentence that names an option without its value
        return None
    except click.UsageError as error:
        return error.message
    if rest and not isinstance(command, click.Group):
        return f"too many arguments: {rest}"
    for parameter in command.params:
        given = values.get(parameter.name or "")
        for value in [given] if isinstance(given, str) else given if isinstance(given, list | tuple) else ():
            if isinstance(parameter.type, click.Choice) and not _HOLDER.match(value):
                try:
                    parameter.type.convert(value, parameter, context)
                except click.UsageError as error:
                    return error.message
    return None


def mentioned_commands(text: str) -> Iterator[str]:
    """Yield the commands in a message or help text: in backquotes, after a colon, or on an example line."""
    for marked, plain in _TOLD.findall(text):
        yield marked or plain
    yield from (line for line in text.splitlines() if re.match(r"\s+pinfold ", line))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("pinfold status --wach", "No such option"),
        ("pinfold sttus", "no command 'sttus'"),
        ("pinfold checkpoint mend --plan", "no command 'mend'"),
        ("pinfold pause now", "too many arguments"),
        ("pinfold status -o xml", "'xml' is not one of"),
        ("kubectl get pod -o json | pinfold queues check-resize - --pods a", "No such option"),
        ("pinfold host-services --apply && systemctl daemon-reload", None),
        ("pinfold exec POD CONTAINER -- CMD", None),
        ("pinfold checkpoint export --kubelet-version X  # a comment", None),
    ],
)
def test_unknown_commands_and_options_are_detected(line: str, said: str | None) -> None:
    (arguments,) = commands(line)
    found = usage_error(arguments)
    assert found is None if said is None else said in str(found)


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_documented_commands_and_options_exist(page: Path) -> None:
    wrong = [
        f"{line.strip()}: {why}"
        for line in command_lines(page)
        for arguments in commands(line)
        if (why := usage_error(arguments))
    ]
    assert not wrong


def test_documented_kubectl_plugin_commands_and_options_exist() -> None:
    typed = [line.partition("kubectl pinfold ")[2] for page in PAGES for line in command_lines(page)]
    asked = [normalize_arguments(words(line)) for line in typed if line]
    assert len(asked) > 3
    assert [why for arguments in asked if (why := usage_error(arguments, plugin))] == []


@pytest.mark.long
def test_commands_mentioned_in_user_facing_text_exist() -> None:
    texts = {
        str(path.relative_to(ROOT)): list(literals(path))
        for path in sorted((ROOT / "agent").rglob("*.py"))
        if not path.stem.endswith(("_pb2", "_pb2_grpc")) and "pinfold " in path.read_text(encoding="utf-8")
    }
    for folder in ("systemd", "examples"):
        for path in sorted((ROOT / folder).rglob("*")):
            if path.suffix in (".yaml", ".service", ".conf"):
                texts[str(path.relative_to(ROOT))] = [path.read_text(encoding="utf-8")]
    found = [(where, line) for where, each in texts.items() for text in each for line in mentioned_commands(text)]
    wrong = [
        f"{where}: {line}: {why}"
        for where, line in found
        for arguments in commands(line)
        if (why := usage_error(arguments))
    ]
    assert len(found) > 100
    assert not wrong


def test_command_reference_has_every_command() -> None:
    page = (ROOT / "docs/reference/commands.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^#+ `?pinfold ([a-z-]+)", page, re.MULTILINE)) == set(COMMANDS)


def test_every_command_has_an_example_in_its_help() -> None:
    def without(command: click.Command, path: str) -> Iterator[str]:
        text = command.get_help(click.Context(command, info_name=path))
        if not re.search(rf"Examples?:\n(.+\n)*    {path}( |$)", text, re.MULTILINE):
            yield path
        if isinstance(command, click.Group):
            for each in command.list_commands(click.Context(command)):
                found = command.get_command(click.Context(command), each)
                assert found is not None
                yield from without(found, f"{path} {each}")

    assert not list(without(cli, "pinfold"))


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_documented_python_commands_refer_to_existing_modules_and_files(page: Path) -> None:
    for line in command_lines(page):
        for module in re.findall(r"python3? -m ((?!venv|pytest|build)[\w.]+)", line):
            assert importlib.util.find_spec(module) is not None, line
        if "pytest" in line:
            for path in re.findall(r"\btests/[\w/.]+", line):
                assert (ROOT / path).exists(), line


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_documented_benchmarks_exist(page: Path) -> None:
    lines = [line for line in command_lines(page) if re.search(r"python -m benchmarks(?= |$)", line)]
    asked = [words(line.partition("-m benchmarks")[2]) for line in lines]
    assert [why for arguments in asked if (why := usage_error(arguments, benchmarks))] == []
