"""Tests for `python -m release.reference` and the pages that list commands, gRPC APIs and limits."""

import re
import shutil

import click
import pytest

from pinfold.commands.cli import COMMANDS
from pinfold.proto import node_v1_pb2, podresources_v1_pb2, queues_v1_pb2
from release.reference import DOCS, REFERENCE, ROOT, commands, grpc, limits
from release.reference.__main__ import PAGES, main
from release.reference.markdown import fill_regions, fold_repeated_keys, link_pages, table
from tests.docs.pages import anchors

REGION = "before\n<!-- BEGIN GENERATED a -->\nold\n<!-- END GENERATED -->\nafter\n"


@pytest.fixture(autouse=True)
def _without_protoc(monkeypatch):
    """The default suite does not install protoc, so the regions that need it stay as they are. `make lint` checks them."""
    pattern = r"<!-- BEGIN GENERATED (node|podresources|queues) .*?-->\n\n(.*?)\n\n<!-- END GENERATED -->"
    committed = dict(re.findall(pattern, (REFERENCE / "api.md").read_text(), re.DOTALL))
    monkeypatch.setattr(grpc, "regions", lambda: committed)


def test_committed_reference_is_up_to_date(capsys):
    assert (main(["--check"]), capsys.readouterr().out) == (0, "")


@pytest.mark.long
def test_generator_detects_and_regenerates_outdated_files(tmp_path, capsys):
    directory = shutil.copytree(DOCS, tmp_path / "docs")
    page, schema = directory / "reference/configuration.md", directory / "reference/report.schema.json"
    current = page.read_text()
    page.write_text(current.replace("| `node.root` |", "| `.root` |"))
    schema.unlink()
    assert main(["--check"], directory) == 1
    assert [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()] == [str(page), str(schema)]
    assert not schema.exists()
    assert main([], directory) == 0
    assert page.read_text() == current
    assert schema.exists()


def test_updating_a_generated_section_preserves_the_surrounding_text():
    filled = fill_regions(REGION, {"a": r"new \1"})
    assert re.fullmatch(r"before\n<!--.*-->\n\nnew \\1\n\n<!-- END GENERATED -->\nafter\n", filled)
    assert fill_regions(filled, {"a": r"new \1"}) == filled


@pytest.mark.parametrize("regions", [{}, {"a": "", "b": ""}])
def test_page_with_extra_or_missing_generated_section_is_rejected(regions):
    with pytest.raises(ValueError, match="expected"):
        fill_regions(REGION, regions)


def test_table_cells_escape_pipes_and_newlines():
    assert table(["A"], [["`a|b`\n  c"]]) == "| A |\n| --- |\n| `a\\|b` c |"


def test_keys_that_repeat_an_earlier_object_share_a_row_unless_a_cell_differs():
    first = [(f"`a.{name}`", "string", "Text.") for name in "wxyz"]
    repeated = [(f"`b.{name}`", "string", "Text.") for name in "wxy"]
    others = [("`b.z`", "integer", "Text."), ("`c.w`", "string", "Text.")]
    folded = ("`b.w`, `b.x`, `b.y`", "", "As in `a`.")
    assert fold_repeated_keys([*first, *repeated, *others]) == [*first, folded, *others]


def test_docs_command_reference_is_converted_to_a_markdown_link():
    assert link_pages("See `pinfold docs state`.") == "See [state.md](../guides/state.md)."
    with pytest.raises(ValueError, match="no such page"):
        link_pages("See `pinfold docs nothing`.")


def test_command_reference_does_not_depend_on_the_environment(monkeypatch):
    expected = commands.regions()
    for name, value in {"COLUMNS": "40", "PINFOLD_SOCKET": "/elsewhere", "HOME": "/nowhere", "NO_COLOR": "1"}.items():
        monkeypatch.setenv(name, value)
    assert commands.regions() == expected


def test_command_reference_lists_every_command():
    headings = set(re.findall(r"^### (.+)$", (REFERENCE / "commands.md").read_text(), re.MULTILINE))
    assert {f"pinfold {name}" for name in COMMANDS} | {"pinfold config check", "kubectl pinfold nodes"} <= headings


@pytest.mark.parametrize("page", [DOCS / name for name in PAGES], ids=lambda page: page.name)
def test_headings_of_a_reference_page_have_unique_anchors(page):
    text = re.sub(r"(?ms)^```.*?^```$", "", page.read_text())
    assert len(re.findall(r"(?m)^#+ ", text)) == len(anchors(page))


def test_option_rows_separate_the_default_from_the_range():
    @click.command()
    @click.option("--size", type=click.IntRange(0), help="A size.  [default: 5]")
    @click.option("--rounds", type=click.IntRange(1), default=7, help="Rounds of <x>.")
    def command(size, rounds):
        """Do nothing."""

    assert commands.describe_program(command, "tool").splitlines()[-2:] == [
        "| `--size INTEGER RANGE` | 5 | A size. Range: `x>=0`. |",
        r"| `--rounds INTEGER RANGE` | 7 | Rounds of \<x>. Range: `x>=1`. |",
    ]


def test_option_of_many_commands_is_described_once_and_named_by_each():
    group = click.Group("tool", help="A tool.")
    for name, text in {**dict.fromkeys("abcd", "The usual size."), "e": "Another size."}.items():
        group.add_command(click.Command(name, help="Do nothing.", params=[click.Option(["-s", "--size"], help=text)]))

    _, common, *usual, other = commands.describe_program(group, "tool").split("\n### ")
    assert common.startswith("Common options")
    assert [line for line in common.splitlines() if "--" in line][1:] == ["| `-s, --size TEXT` |  | The usual size. |"]
    assert [each.splitlines()[-1] for each in usual] == ["[Common options](#common-options): `--size`."] * 4
    assert other.splitlines()[-1] == "| `-s, --size TEXT` |  | Another size. |"


def test_documented_environment_variables_occur_in_the_source():
    section = (REFERENCE / "commands.md").read_text().partition("## Environment variables")[2].partition("\n## ")[0]
    names = set(re.findall(r"`([A-Z_]+)`", " ".join(line.partition(" | ")[0] for line in section.splitlines())))
    source = "".join(path.read_text() for path in (ROOT / "agent").rglob("*.py"))
    assert len(names) > 10
    assert [name for name in names if name not in source] == []


@pytest.mark.parametrize("module", [node_v1_pb2, podresources_v1_pb2, queues_v1_pb2], ids=lambda each: each.__name__)
def test_grpc_reference_describes_every_method_and_field(module):
    page = (REFERENCE / "api.md").read_text()
    for service in module.DESCRIPTOR.services_by_name.values():
        for method in service.methods:
            assert re.search(rf"^\| `{service.full_name}/{method.name}` \|.*\. \|$", page, re.MULTILINE), method.name
    for message in module.DESCRIPTOR.message_types_by_name.values():
        section = page.partition(f"#### {message.full_name}\n")[2].partition("\n#")[0]
        for field in message.fields:
            assert re.search(rf"^\| `{field.name}` \|.*\. \|$", section, re.MULTILINE), field.full_name


@pytest.mark.parametrize(("count", "text"), [(2 << 30, "2 GiB"), (516 << 10, "516 KiB"), (1025, "1,025 bytes")])
def test_sizes_are_formatted_without_rounding(count, text):
    assert limits.size(count) == text
