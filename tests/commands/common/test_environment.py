"""An environment variable that looks like one of pinfold's, but has no effect, is named."""

import random

import pytest

from pinfold.commands.cli import cli
from pinfold.commands.common.environment import SOCKET_VARIABLE, find_ignored_variables
from tests.mistakes.changes import misspell
from tests.mistakes.verdicts import run


def test_misspelt_socket_variable_is_named():
    names = {name for seed in range(20) for _, name in misspell(SOCKET_VARIABLE, random.Random(seed))}
    for name in (*sorted(names), SOCKET_VARIABLE.lower(), "PINFOLD_SOCK"):
        expected = f"the environment variable {name} has no effect; did you mean {SOCKET_VARIABLE}?"
        assert list(find_ignored_variables({name: "/a"})) == [expected]


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("PINFOLD_CONFIG", "--config"),
        ("PINFOLD_CPU_MANAGER_POLICY", "cpuManagerPolicy"),
        ("PINFOLD_HTTP_PORT", "http.port"),
    ],
)
def test_variable_that_is_named_after_a_setting_is_reported_by_every_command(monkeypatch, name, advice):
    monkeypatch.setenv(name, "1")
    status, text = run(cli, "docs")
    assert (status, name in text.splitlines()[0], advice in text.splitlines()[0]) == (0, True, True)


def test_variables_of_kubernetes_and_of_other_programs_are_not_reported():
    names = "SOCKET POD POD_UID NAMESPACE VERSION QUEUES_SERVICE_HOST QUEUES_SERVICE_PORT QUEUES_PORT_443_TCP"
    environment = {f"PINFOLD_{name}": "1" for name in names.split()}
    environment |= {"PINFOLD_METRICS_PORT": "tcp://192.0.2.1:1", "PIP_CONFIG_FILE": "/a", "PIPEWIRE_SOCKET": "/a"}
    assert list(find_ignored_variables(environment)) == []
