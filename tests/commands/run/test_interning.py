"""The names of cgroups do not accumulate in the agent's table of interned strings."""

import gc
import sys
import uuid
from pathlib import PurePosixPath

from click.testing import CliRunner

from pinfold.commands.declarations.run import command
from pinfold.commands.run import command as run
from pinfold.commands.run import directory as run_directory


def test_run_command_does_not_intern_path_components(monkeypatch, tmp_path):
    name, components, intern = f"pod{uuid.uuid4()}", [], sys.intern

    def parse_paths(*_, **options: object):
        components.extend(PurePosixPath(f"{parent}/{name}").name for parent in ("burstable", "besteffort"))

    monkeypatch.setattr(run_directory, "run_agent_in_directory", parse_paths)
    monkeypatch.setattr(run, "configure_logging", lambda verbose: None)
    monkeypatch.setattr(gc, "freeze", lambda: None)
    assert CliRunner().invoke(command, ["--directory", str(tmp_path)]).exit_code == 0
    assert components == [name, name]
    assert components[0] is not components[1]
    assert sys.intern is intern
