"""A path that the operating system rejects is reported without a traceback."""

from pathlib import Path

import pytest

from pinfold.commands.cli import main
from tests.harness.agents import TWO_SOCKETS


def test_error_names_the_path_and_the_cause(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name = tmp_path / ("x" * 300)  # stat(2) fails, as for an inaccessible directory, but even for root
    with pytest.raises(SystemExit) as ended:
        main(
            ["checkpoint", "repair", "--plan", "--set", f"state.directory={name}", "--set", f"node.root={TWO_SOCKETS}"]
        )
    assert ended.value.code == 3
    assert f"pinfold: error: {name}/pinfold_state: File name too long" in capsys.readouterr().err
