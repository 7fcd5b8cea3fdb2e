"""requirements.lock: exact versions and hashes for the image, the Debian package, the offline bundle and CI.

`python -m release.lock [--upgrade]` rewrites it from pyproject.toml with uv. It is a pip requirements file in three
sections, so that the image and the bundle can omit the development tools. A package is in the first section that needs it.
The same command writes tests/requirements.txt, the part of these versions that the default suite needs. With
`--upgrade`, it also moves the interpreter in release/python.lock to its newest build.

Install from it with `--no-deps`, because it already has every dependency.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from release import PYTHON, interpreter
from release.building import CHECKOUT

LOCK = CHECKOUT / "requirements.lock"
TEST_REQUIREMENTS = CHECKOUT / "tests/requirements.txt"
HEADER = "# Generated from pyproject.toml by `make lock`. Do not edit.\n"
_ENTRY = re.compile(r"^([\w.-]+)==.*\n(?: +--hash.*\n)+", re.MULTILINE)


def declared() -> dict[str, list[str]]:
    """Return the requirements in pyproject.toml by section."""
    document = _read_pyproject()
    extras = document["project"]["optional-dependencies"]
    tools = [requirement for requirement in extras["dev"] if requirement != "pinfold[test]"]
    return {
        "runtime": document["project"]["dependencies"],
        "build": document["build-system"]["requires"],
        "dev": [*extras["test"], *tools],
    }


def declared_for_tests() -> list[str]:
    """Return the requirements of the default suite in pyproject.toml."""
    project = _read_pyproject()["project"]
    return [*project["dependencies"], *project["optional-dependencies"]["test"]]


def format_test_requirements(names: Iterable[str]) -> str:
    """Return a requirements file with the locked versions of these packages, without their hashes."""
    entries = locked(*declared())
    pins = [entries[name].partition(" \\\n")[0] for name in names]
    return HEADER + "".join(f"{line}\n" for line in pins)


def _read_pyproject() -> dict[str, Any]:
    return tomllib.loads((CHECKOUT / "pyproject.toml").read_text(encoding="utf-8"))


def locked(*sections: str) -> dict[str, str]:
    """Return the entries of these sections by package name, in the format of a requirements file."""
    _, *parts = re.split(r"^# \[(\w+)\]$", LOCK.read_text(encoding="utf-8"), flags=re.MULTILINE)
    texts = dict(zip(parts[::2], parts[1::2], strict=True))
    return _entries("".join(texts[section] for section in sections))


def _entries(text: str) -> dict[str, str]:
    return {match[1]: match[0] for match in _ENTRY.finditer(text)}


def _resolve(requirements: Sequence[str], preferred: str) -> dict[str, str]:
    """Resolve for every platform, keeping the versions in `preferred` if possible."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / "requirements.txt"
        output.write_text(preferred, encoding="utf-8")
        options = (
            "--quiet",
            "--universal",
            f"--python-version={PYTHON}",
            "--generate-hashes",
            f"--output-file={output}",
        )
        command = [sys.executable, "-m", "uv", "pip", "compile", *options, "-"]
        subprocess.run(command, input="\n".join(requirements), text=True, check=True)
        return _entries(output.read_text(encoding="utf-8"))


def main() -> None:
    """Rewrite the lock file and the requirements of the default suite."""
    parser = argparse.ArgumentParser(prog="python -m release.lock", description=__doc__)
    parser.add_argument("--upgrade", action="store_true", help="move every package to its newest allowed version")
    upgrade = parser.parse_args().upgrade
    if upgrade:
        interpreter.LOCK.write_text(interpreter.resolve_newest(), encoding="utf-8")
    previous = "" if upgrade else LOCK.read_text(encoding="utf-8")
    sections = declared()
    remaining = _resolve([*requirements for requirements in sections.values()], previous)
    everything, text = "".join(remaining.values()), HEADER
    for section, requirements in sections.items():
        text += f"\n# [{section}]\n" + "".join(remaining.pop(name, "") for name in _resolve(requirements, everything))
    LOCK.write_text(text, encoding="utf-8")
    TEST_REQUIREMENTS.write_text(format_test_requirements(_resolve(declared_for_tests(), everything)), encoding="utf-8")


if __name__ == "__main__":
    main()
