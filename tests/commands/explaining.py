"""Runs `pinfold explain` on a sample machine."""

import io
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.commands.cli import main
from tests.topology.sysfs.sysfs_machines import FIXTURES

STATIC = (
    "--sysroot",
    str(FIXTURES / "two-socket-smt"),
    "--set",
    "cpuManagerPolicy=static",
    "--set",
    "reservedSystemCPUs=0,16",
    "--set",
    "topologyManagerPolicy=single-numa-node",
)

Run = Callable[..., tuple[object, str, str]]


def pod_spec_with_limits(**limits: object) -> dict[str, Any]:
    return {"containers": [{"name": "main", "resources": {"limits": {"memory": "1Gi", **limits}}}]}


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    def call(*words: object, stdin: str = "") -> tuple[object, str, str]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        with pytest.raises(SystemExit) as ended:
            main(list(map(str, words)))
        return ended.value.code, *capsys.readouterr()

    return call
