"""`pinfold docs`: listing and printing the pages of the manual. tests/tools/test_manual.py checks the references to them."""

import json
import os
import pty
import subprocess
import sys
from collections import Counter
from pathlib import Path

import click
import pytest
from rich.markdown import Markdown

from pinfold.commands.cli import main
from pinfold.commands.docs.command import find_manual_directory
from pinfold.commands.docs.rendering import render_page
from pinfold.tools.manual import find_pages

MANUAL = find_manual_directory()


def docs(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[object, str, str]:
    """Run `pinfold docs`, and return its exit status, standard output and standard error."""
    with pytest.raises(SystemExit) as exited:
        main(["docs", *arguments])
    return exited.value.code, *capsys.readouterr()


def test_page_names_are_unique() -> None:
    files = [path for path in MANUAL.rglob("*") if path.is_file()]
    assert [name for name, count in Counter(path.name.lower() for path in files).items() if count > 1] == []


def test_page_list_shows_titles_grouped_by_section(capsys: pytest.CaptureFixture[str]) -> None:
    status, output, _ = docs(capsys)
    sections = {
        block.partition(":\n")[0].partition(" parts")[0]: block.splitlines()[1:] for block in output.split("\n\n")
    }
    assert status == 0
    assert list(sections)[:4] == ["Start here", "Overview", "Guides", "Reference"]
    assert [line.split(maxsplit=1) for line in sections["Start here"]] == [["try", "Try pinfold"]]
    for page in set(MANUAL.rglob("*.md")) - {MANUAL / "guides/try.md"}:
        lines = sections["Overview" if page.parent == MANUAL else page.parent.name.capitalize()]
        title = dict(line.split(maxsplit=1) for line in lines)[page.stem]
        assert f"# {title}" in page.read_text(encoding="utf-8").splitlines()


def test_page_list_follows_the_index_and_ends_with_the_optional_parts(capsys: pytest.CaptureFixture[str]) -> None:
    output = docs(capsys)[1]
    *_, optional, _ = output.split("\n\n")
    assert optional.startswith("Optional parts (alpha; off by default):\n")
    assert "\n  device-plugin " in optional
    assert output.index("\n  kubernetes ") < output.index("\n  upgrade ") < output.index("\n  troubleshooting ")


@pytest.mark.parametrize("name", ["resize", "Resize", "resize.md", "../guides/resize.md#limits"])
def test_prints_a_page_unchanged(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert docs(capsys, name) == (0, (MANUAL / "guides/resize.md").read_text(encoding="utf-8"), "")


@pytest.mark.parametrize("name", ["config.schema.json", "report.schema.json", "report.sample.json"])
def test_prints_json_files_by_file_name(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    status, output, _ = docs(capsys, name)
    assert (status, json.loads(output)) == (0, json.loads((MANUAL / "reference" / name).read_bytes()))


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("kubernets", "did you mean kubernetes"),
        ("trouble", "did you mean troubleshooting"),
        ("../../pyproject.toml", "`pinfold docs` lists all pages"),
        ("", "hint:  `pinfold docs` lists all pages"),
    ],
)
def test_unknown_page_is_an_input_error_with_a_hint(name: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    status, output, error = docs(capsys, name)
    assert (status, output) == (2, "")
    assert f"no such page: {name}" in error
    assert hint in error


def test_path_flag_prints_the_location_of_the_manual(capsys: pytest.CaptureFixture[str]) -> None:
    assert docs(capsys, "--path")[1] == f"{MANUAL}\n"
    assert docs(capsys, "--path", "limits")[1] == f"{MANUAL / 'reference/limits.md'}\n"


@pytest.mark.long(light=True)
def test_pager_is_used_only_on_a_terminal(tmp_path: Path) -> None:
    pager, paged = tmp_path / "pager", tmp_path / "paged"
    pager.write_text(f"#!/bin/sh\ncat > {paged}\n")
    pager.chmod(0o755)
    command = [sys.executable, "-m", "pinfold", "docs", "limits"]
    environment = {**os.environ, "PAGER": str(pager), "COLUMNS": "80"}
    controller, terminal = pty.openpty()
    try:
        piped = subprocess.run(command, env=environment, stdin=terminal, capture_output=True, timeout=60, check=True)
        assert not paged.exists()
        subprocess.run(command, env=environment, stdin=terminal, stdout=terminal, timeout=60, check=True)
    finally:
        os.close(controller)
        os.close(terminal)
    assert piped.stdout == (MANUAL / "reference/limits.md").read_bytes()
    assert paged.read_text().split()[0] == "Limits"
    assert max(map(len, paged.read_text().splitlines())) <= 80


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("name", ["systemd", "troubleshooting", "configuration", "migration"])
def test_rendered_page_fits_80_columns_and_keeps_all_words_and_code(name: str) -> None:
    source = find_pages(MANUAL)[name].read_text(encoding="utf-8")
    rendered = click.unstyle(render_page(source, 80))
    code_lines = set()
    words = set()
    for block in Markdown(source).parsed:
        if block.type == "fence":
            assert f"\n{block.content}" in f"{rendered}\n"
            code_lines.update(block.content.splitlines())
        for token in block.children or ():
            words.update(token.content.split())
    assert [word for word in words if word not in rendered and len(word) < 70] == []
    assert {line for line in rendered.splitlines() if len(line) > 80} <= code_lines


def test_only_a_table_that_is_too_wide_becomes_a_list() -> None:
    table = "| Key | Meaning |\n| - | - |\n| `port` | see [the guide](../guides/try.md#top) and [below](#end) |\n"
    assert click.unstyle(render_page(table, 80)).split("\n")[0].split() == ["Key", "Meaning"]
    assert click.unstyle(render_page(table, 40)).split("\n") == [
        "Key: port",
        "    Meaning: see the guide",
        "    (pinfold docs try) and below",
    ]


@pytest.mark.long(light=True)
def test_agent_and_docs_command_do_not_import_the_renderer() -> None:
    program = "import sys, pinfold.startup.run, pinfold.commands.cli, pinfold.commands.docs.command;print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"rich", "markdown_it", "pygments"}.intersection(modules)


@pytest.mark.long(light=True)
def test_shell_completes_page_names() -> None:
    request = {"_PINFOLD_COMPLETE": "bash_complete", "COMP_WORDS": "pinfold docs troub", "COMP_CWORD": "2"}
    result = subprocess.run(
        [sys.executable, "-m", "pinfold"], env={**os.environ, **request}, capture_output=True, timeout=60, check=True
    )
    assert result.stdout.split() == [b"plain,troubleshooting"]
