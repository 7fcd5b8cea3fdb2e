"""`pinfold status` and `pinfold explain` know a pin by the name and the state of its unit."""

import json

import pytest
from click.testing import CliRunner

from pinfold.commands import status
from pinfold.commands.common import pod_arguments as pods
from pinfold.commands.explain import command as explain
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.errors import AgentError
from tests.harness.service_node import Node


@pytest.fixture
def node(tmp_path, monkeypatch):
    made = Node(tmp_path)
    monkeypatch.setattr(pods, "SYSTEMD_ROOT", tmp_path)
    with made.manager.listening(), made.agent():
        yield made


def run(node, module, *arguments):
    result = CliRunner().invoke(module.command, [f"--socket={node.folder / 'control.sock'}", *arguments])
    if result.exception is not None:
        raise result.exception
    return result.output


def read_state(node):
    """Return the column STATUS, the JSON's phase and the JSON's state of the workload."""
    head, row, *_ = run(node, status, "db").splitlines()
    (pod,) = json.loads(run(node, status, "db", "-ojson"))["pods"]
    return row[head.index("STATUS") :].split()[0], pod["phase"], pod["workloadState"]


def test_a_service_without_a_process_is_stopped_or_failed(node):
    node.pin(cpu="1")
    assert read_state(node) == ("stopped", "admitted", "stopped")
    node.restart()
    assert read_state(node) == ("running", "running", "running")
    assert "stopped" not in run(node, explain, "db")
    node.stop()
    assert read_state(node) == ("stopped", "running", "stopped")
    assert "db.service is stopped, and keeps its allocation" in run(node, explain, "db")
    node.db["Result"] = "oom-kill"
    assert read_state(node) == ("failed", "running", "failed")


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    ("pinned", "names"),
    [
        ("pg@17-main", ["pg@17-main", "pg@17-main.service"]),
        ("db", ["db.service", "alias", "alias.service"]),
        (r"pg@a\x2db", [r"pg@a\x2db.service"]),
        ("echo@", ["echo@", "echo@.service"]),
        ("My_App.v2", ["My_App.v2", "My_App.v2.service"]),
    ],
)
def test_every_name_of_a_service_selects_its_pod(node, pinned, names):
    unit = f"{pinned}.service"
    if pinned != "db":
        loaded = unit.replace("@.", "@pinfold.")
        node.others |= {loaded: {"LoadState": "loaded"}, "echo.socket": {"Accept": True}}
    pod = node.pin(pinned, cpu="1")[0].partition("(pod ")[2].removesuffix(")")
    for name in names:
        assert run(node, status, name, "-oname") == run(node, status, "-ndefault", name, "-oname") == f"{pod}\n"
        assert run(node, explain, name).startswith(f"pod {pod} ")
    assert (f"{pod} pins {unit}" in run(node, status)) == (pinned != "db")


@pytest.mark.long(light=True)
@pytest.mark.parametrize("name", ["Shop_1", "team/shop"])
def test_the_name_of_a_container_selects_its_pod(node, name):
    node.pin(name, container=True, cpu="1")
    assert "stopped" in run(node, status, name)
    assert "is stopped" in run(node, explain, name)


@pytest.mark.parametrize("module", [status, explain])
@pytest.mark.parametrize("arguments", [["pg@18-main"], ["-nother", "db.service"]])
def test_an_unknown_name_is_reported_as_it_was_typed(node, module, arguments):
    node.pin(cpu="1")
    with pytest.raises(AgentError, match=f"/{arguments[-1]} not found") as raised:
        run(node, module, *arguments)
    assert raised.value.exit_status == 2


def test_a_service_is_not_called_stopped_while_its_cgroups_cannot_be_read(node, monkeypatch):
    def fail(*_):
        raise CgroupError(node.folder, "cannot be read")

    node.pin(cpu="1")
    node.restart()
    with monkeypatch.context() as broken:
        broken.setattr(node.hierarchy, "children", fail)
        node.host.agent.call("look", {})
        (pod,) = json.loads(run(node, status, "db", "-ojson"))["pods"]
        assert pod.get("workloadState") is None
        assert "stopped" not in run(node, explain, "db")
    node.host.agent.call("look", {})
    assert read_state(node) == ("running", "running", "running")
