"""Reads the environment from systemd/pinfold.service, so that benchmarks run the agent with the same one."""

import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError

UNIT = ROOT / "systemd" / "pinfold.service"


def environment(unit: Path = UNIT) -> Mapping[str, str]:
    """Return the unit's `Environment=` variables, parsed as in systemd.exec(5). An empty value resets the list.

    Raises WrongResultError for unsupported syntax, such as specifiers or environment files.
    """
    found: dict[str, str] = {}
    for name, value in _service(unit.read_text()):
        if name in ("EnvironmentFile", "PassEnvironment", "UnsetEnvironment") or (
            name == "Environment" and "%" in value
        ):
            raise WrongResultError(f"{unit}: {name}={value}: only plain Environment= is supported")
        if name == "Environment":
            pairs = [word.partition("=") for word in shlex.split(value)]
            found = {**found, **{key: text for key, _, text in pairs}} if pairs else {}
    return found


def _service(text: str) -> Iterator[tuple[str, str]]:
    """Yield the names and values in the [Service] section in order, including repeated names."""
    section = ""
    for line in text.splitlines():
        line = line.strip()
        if line.startswith("["):
            section = line
        elif section == "[Service]" and "=" in line and line[0] not in "#;":
            name, _, value = line.partition("=")
            yield name.strip(), value.strip()
