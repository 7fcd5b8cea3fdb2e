"""`pinfold pause` says what it has changed."""

from click.testing import CliRunner

from pinfold.commands.pause import command
from tests.harness.agents import running


def test_pause_and_resume_say_whether_they_changed_anything(tmp_path):
    def pause(*options):
        return CliRunner().invoke(command, [f"--socket={tmp_path}/control.sock", *options]).stdout

    with running(tmp_path) as agent:
        assert pause("--off").startswith("resumed: nothing changed, because the node was not paused; not enforced: ")
        assert pause().startswith("paused: no new exclusive CPUs")
        assert "already paused" in pause()
        assert pause("--off").startswith("resumed: new pods get exclusive CPUs")
        agent.control.call("release", {"apply": True})
        assert "nothing changed, because the node is released" in pause()
        assert "pods have their allocations again" in pause("--off")
