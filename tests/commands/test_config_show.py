"""`pinfold config show` and `check`: what is configured, and what that means for pods."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from agent.cli import main
from agent.config.schema import POLICIES
from agent.policy.topologymanager.options import TopologyPolicyName
from tests.node.machine.sysfs_machines import FIXTURES


def said(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as ended:
        main(["config", *words])
    told = capsys.readouterr()
    assert isinstance(ended.value.code, int)
    return ended.value.code, told.out, told.err


def test_only_what_is_changed_can_be_shown(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("cpuManagerPolicy: static\nhttp:\n  port: 9300\n")
    assert said(capsys, "show", "--changed", "--config", str(file))[1].splitlines() == [
        f'cpuManagerPolicy: "static"  # {file}:1',
        f"http.port: 9300  # {file}:3",
    ]
    found = json.loads(said(capsys, "show", "--changed", "--config", str(file), "-o", "json")[1])
    assert found["values"] == {"cpuManagerPolicy": "static", "http.port": 9300}


def test_a_section_that_is_switched_on_with_defaults_alone_is_shown_as_changed(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("enforcement:\n  nri: {}\n")
    assert said(capsys, "show", "--changed", "--config", str(file))[1] == f"enforcement.nri: {{}}  # {file}:2\n"


def test_a_policy_in_capitals_is_named_with_its_line_and_what_was_meant(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    file = tmp_path / "config.yaml"
    file.write_text("http:\n  port: 9300\ncpuManagerPolicy: Static\n")
    status, _, err = said(capsys, "check", "--config", str(file))
    assert status == 2
    assert f'{file}:3: cpuManagerPolicy: unknown policy: "Static"; did you mean static?' in err


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ((), "cpuManagerPolicy is none: no container gets CPUs of its own"),
        (
            ("cpuManagerPolicy=static", "reservedSystemCPUs=0-31"),
            "all 32 CPUs are reserved: no container gets CPUs of its own",
        ),
        (("cpuManagerPolicy=static", "reservedSystemCPUs=0"), ""),
    ],
    ids=["no policy", "all reserved", "some to give"],
)
def test_it_says_where_no_pod_can_be_pinned(
    capsys: pytest.CaptureFixture[str], settings: tuple[str, ...], why: str
) -> None:
    flags = [word for setting in settings for word in ("--set", setting)]
    status, out, _ = said(capsys, "check", "--sysroot", str(FIXTURES / "two-socket-smt"), *flags)
    assert status == 0
    assert (why in out.splitlines()) == bool(why)
    assert ("no container gets" in out) == bool(why)


def test_the_known_policies_are_those_of_the_managers() -> None:
    assert POLICIES["topologyManagerPolicy"] == tuple(TopologyPolicyName)
