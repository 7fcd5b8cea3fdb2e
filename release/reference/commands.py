"""commands.md: the usage, options and examples of every command, from click."""

import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import click

from pinfold.commands.cli import COMMANDS_BY_TASK, cli
from pinfold.commands.kubectl import cli as plugin
from release.reference.markdown import blocks, fenced, link_pages, one_line, table

_SUFFIX = re.compile(r"(?:^| {2})\[((?:(?!\] +\[).)+)\]$")  # click's "  [default: 5; required]"
_COMMON_FROM = 3  # an option that this many commands have is described once
_OPTION_COLUMNS = ("Option", "Default", "Description")

type _OptionRow = tuple[str, str, str]


def regions() -> dict[str, str]:
    """Return the generated regions of the page."""
    return {
        "pinfold": describe_program(cli, "pinfold", _index(COMMANDS_BY_TASK)),
        "kubectl": describe_program(plugin, "kubectl pinfold", common_title="Output options"),
    }


def walk(context: click.Context) -> Iterator[click.Context]:
    """Yield the context of a command, followed by those of all its visible subcommands."""
    yield context
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            if (command := group.get_command(context, name)) is not None and not command.hidden:
                yield from walk(click.Context(command, info_name=name, parent=context))


def describe_program(command: click.Command, name: str, index: str = "", common_title: str = "Common options") -> str:
    """Describe a program, followed by the index, the options that many subcommands have, and a section for each."""
    root, *others = walk(click.Context(command, info_name=name))
    shared = _option_rows(root)
    common = _common_options(others, shared)
    link = f"[{common_title}](#{common_title.lower().replace(' ', '-')})"
    sections = (blocks(f"### {_path(each)}", _describe(each, shared, common, link)) for each in others)
    common_section = blocks(f"### {common_title}", table(_OPTION_COLUMNS, common)) if common else ""
    return blocks(_describe(root, [], [], link), index, common_section, *sections)


def _common_options(contexts: list[click.Context], shared: list[_OptionRow]) -> list[_OptionRow]:
    """Return the options that many commands have. Of those with the same name, only the most frequent one counts."""
    counts = Counter(*_option_rows(each) for each in contexts)
    by_name: dict[str, _OptionRow] = {}
    for row, count in counts.most_common():
        if count >= _COMMON_FROM and row not in shared:
            by_name.setdefault(_long_name(row), row)
    return sorted(by_name.values(), key=_long_name)


def _long_name(row: _OptionRow) -> str:
    return next(word for word in row[0].strip("`").split() if word.startswith("--"))


def _path(context: click.Context) -> str:
    """Return the command's full name, without the arguments of its parents that `command_path` includes."""
    parent = f"{_path(context.parent)} " if context.parent else ""
    return f"{parent}{context.info_name}"


def _index(commands_by_task: Mapping[str, Iterable[str]]) -> str:
    rows = []
    for task, names in commands_by_task.items():
        rows.append((task, ", ".join(f"[`{name}`](#pinfold-{name})" for name in names)))
    return table(("Task", "Commands"), rows)


def _describe(context: click.Context, shared: list[_OptionRow], common: list[_OptionRow], common_link: str) -> str:
    """Describe one command. The `shared` options of the whole program are omitted, and the `common` ones are only named."""
    is_subgroup = context.parent is not None and isinstance(context.command, click.Group)
    pieces = context.command.collect_usage_pieces(context)
    usage = ""
    if pieces != ["[OPTIONS]"] and not is_subgroup:  # the headings already say that much
        usage = fenced("text", " ".join([_path(context), *pieces]))
    rows = [row for row in _option_rows(context) if row not in shared]
    names = ", ".join(f"`{_long_name(row)}`" for row in rows if row in common)
    options = blocks(
        table(_OPTION_COLUMNS, [row for row in rows if row not in common]),
        f"{common_link}: {names}." if names else "",
    )
    paragraphs = _paragraphs(context.command)
    examples = [each for each in paragraphs if each.startswith("\b\nExample")]
    prose = [each for each in paragraphs if each not in examples]
    if is_subgroup or examples == [f"\b\nExample:\n  {_path(context)}"]:  # these repeat a subcommand, or the heading
        examples = []
    return blocks(usage, *map(_paragraph, prose), options, *map(_examples, examples))


def _paragraphs(command: click.Command) -> list[str]:
    return inspect.cleandoc(command.help or "").partition("\f")[0].split("\n\n")


def _paragraph(text: str) -> str:
    """Format a paragraph of help text. As in click, one that begins with a backspace character keeps its lines."""
    if text.startswith("\b\n"):
        return fenced("text", textwrap.dedent(text.removeprefix("\b\n")))
    return link_pages(_escape(text))


def _examples(paragraph: str) -> str:
    _, title, lines = paragraph.split("\n", 2)
    return blocks(title, fenced("sh", textwrap.dedent(lines)))


def _option_rows(context: click.Context) -> list[_OptionRow]:
    rows = []
    for parameter in context.command.params:
        if not isinstance(parameter, click.Option) or (record := parameter.get_help_record(context)) is None:
            continue
        names, text = record
        notes: list[str] = []
        while match := _SUFFIX.search(text):
            text, notes = text[: match.start()], [*match[1].split("; "), *notes]
        default = next((note for note in notes if note.startswith("default: ")), _constant_default(parameter))
        remarks = "".join(
            " Required." if note == "required" else f" Range: `{note}`." for note in notes if note != default
        )
        description = link_pages(_escape(text)) + remarks
        rows.append((f"`{names.strip()}`", _escape(default.removeprefix("default: ")), description))
    return rows


def _constant_default(option: click.Option) -> str:
    """Return a default that the help text omits, unless it is empty or computed at run time."""
    is_constant = isinstance(option.default, str | int | float | Path) and not isinstance(option.default, bool)
    return str(option.default) if is_constant and option.default and not option.is_flag else ""


def _escape(text: str) -> str:
    """Escape the characters that Markdown would interpret outside code spans."""
    parts = one_line(text).split("`")
    parts[::2] = [re.sub(r"([<*$])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)
