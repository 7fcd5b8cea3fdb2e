"""The man page and the completion scripts match the current commands, and the real tools can read them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pinfold.commands.cli import COMMANDS
from release.man_page import CHECKOUT, COMPLETIONS, PAGE, PLUGIN_PAGE, completion, page, plugin_page

REMEDY = "run: .venv/bin/python -m release.man_page"


def test_committed_man_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), REMEDY
    assert PLUGIN_PAGE.read_text(encoding="utf-8") == plugin_page(), REMEDY


def test_man_page_lists_every_command() -> None:
    told = {
        line.split()[2] for line in PAGE.read_text(encoding="utf-8").splitlines() if line.startswith(".SS pinfold ")
    }
    assert told == set(COMMANDS)


def test_man_page_has_no_groff_warnings() -> None:
    if shutil.which("groff") is None:
        pytest.skip("needs groff")
    command = ["groff", "-man", "-ww", "-z", str(PAGE), str(PLUGIN_PAGE)]
    said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert said.stdout + said.stderr == ""


@pytest.mark.parametrize("shell", COMPLETIONS)
def test_committed_completion_script_is_up_to_date(shell: str) -> None:
    path = CHECKOUT / "completion" / COMPLETIONS[shell]
    # older versions of click end with a blank line
    assert path.read_text(encoding="utf-8").rstrip() == completion(shell).rstrip(), REMEDY


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("pinfold", "topo"), "topology"),
        (("pinfold", "checkpoint", "ver"), "verify"),
        (("pinfold", "status", "--wa"), "--watch"),
    ],
)
def test_bash_completes_partial_commands(words: tuple[str, ...], expected: str, tmp_path: Path) -> None:
    bash = shutil.which("bash")
    if bash is None:
        pytest.skip("needs bash")
    program = tmp_path / "pinfold"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m pinfold "$@"\n')
    program.chmod(0o755)
    script = (
        f"complete() {{ :; }}; compopt() {{ :; }}; . {CHECKOUT}/completion/pinfold.bash; "
        f"COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}; _pinfold_completion pinfold; "
        'echo "${COMPREPLY[@]}"'
    )
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(CHECKOUT)}
    command = [bash, "--norc", "-euc", script]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60, env=environment)
    assert done.stdout.split() == [expected]
