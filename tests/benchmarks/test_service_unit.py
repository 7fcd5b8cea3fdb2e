"""Benchmarks run the agent with the environment that they read from the systemd unit."""

from pathlib import Path

import pytest

from benchmarks.daemon.bench_idle import read_image_environment
from benchmarks.daemon.service_unit import environment
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from tests.harness.agents import TWO_SOCKETS, Agent, launched


@pytest.mark.parametrize(
    ("name", "value"),
    [("MALLOC_ARENA_MAX", "2"), ("MALLOC_MMAP_THRESHOLD_", "131072"), ("PYDANTIC_DISABLE_PLUGINS", "__all__")],
)
def test_unit_and_image_have_the_same_settings_that_save_memory(name: str, value: str) -> None:
    assert environment()[name] == read_image_environment(ROOT)[name] == value


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        ("[Service]\nEnvironment=A=1", {"A": "1"}),
        (
            "[Service]\nEnvironment=A=1 \"B=two words\"\nEnvironment=A=3 'C=x=y'",
            {"A": "3", "B": "two words", "C": "x=y"},
        ),
        ("[Service]\nEnvironment=A=1\nEnvironment=\nEnvironment=B=2", {"B": "2"}),
        ("[Unit]\nEnvironment=A=1\n[Service]\n# Environment=B=2\n;Environment=C=3\n[Install]\nEnvironment=D=4", {}),
    ],
)
def test_environment_lines_are_parsed_as_in_systemd(tmp_path: Path, lines: str, found: dict[str, str]) -> None:
    unit = tmp_path / "some.service"
    unit.write_text(lines)
    assert environment(unit) == found


@pytest.mark.parametrize("line", ["Environment=A=%h", "EnvironmentFile=/etc/default/some", "PassEnvironment=A"])
def test_unsupported_environment_syntax_is_an_error(tmp_path: Path, line: str) -> None:
    unit = tmp_path / "some.service"
    unit.write_text(f"[Service]\n{line}\n")
    with pytest.raises(WrongResultError, match=r"some\.service"):
        environment(unit)


@pytest.mark.long
def test_agent_is_started_with_the_given_environment(tmp_path: Path) -> None:
    given = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}}, environment={"PINFOLD_TEST": "here"})
    with launched(given) as agent:
        assert agent.process is not None
        assert b"PINFOLD_TEST=here" in Path(f"/proc/{agent.process.pid}/environ").read_bytes().split(b"\0")
