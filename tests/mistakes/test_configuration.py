"""No mistake in a configuration of the guides, in its file's name or in an environment variable is silent."""

from __future__ import annotations

import json
import random
from functools import cache
from pathlib import PurePosixPath

import pytest

from agent.cli import cli
from agent.commands.config import check
from agent.commands.environment import SOCKET_VARIABLE, find_ignored_variables
from tests.mistakes import inputs
from tests.mistakes.changes import Mistake, make_mistakes, misspell
from tests.mistakes.configurations import check_installed, check_settings, install
from tests.mistakes.verdicts import check_mistakes, run, why_silent
from tests.support.agents import TWO_SOCKETS, Agent

EXCEPTIONS = {
    r"queues\.objects\[\]": "test_queue_objects.py changes these paths, and checks them with the files",
    r"enforcement\.nri\.socket: .*: /": "`config check` connects to this socket, which test_preflight.py tests",
    r"queues\.stateDirectory: .*: /": "the directory is created, so any path is valid",
    r"queues\.lease\.(name|forward\.tlsServerName): (?!.*(key|level):)": "any name is valid",
    r"sources\.kubelet\.url: letter case:": "a URL's scheme has no case",
}


def test_mistake_in_a_setting_is_named(request, tmp_path):
    @cache
    def check_correct(text):
        return check_settings(tmp_path, json.loads(text), is_correct=True)

    def judge(settings, mistake):
        correct = check_correct(json.dumps(settings))
        return why_silent(mistake, correct, check_settings(tmp_path, mistake.document, is_correct=False))

    cases = (
        (settings, mistake) for settings in inputs.configurations() for mistake in make_mistakes(settings, "config")
    )
    check_mistakes(request, cases, judge, EXCEPTIONS, sample_size=40)


@pytest.mark.parametrize(
    ("setting", "status", "words"),
    [
        ("reservedSystemCPUs=0,77", 2, "77"),
        ("reservedMemory=[{numaNode: 7, limits: {memory: 100Mi}}]", 2, "node 7"),
        ("podResources.group=no-such-group", 3, "no-such-group"),
        ("nodeService.group=no-such-group", 3, "no-such-group"),
        ("kubeletConfig=missing.yaml", 2, "missing.yaml"),
        ("node.root=missing", 2, "missing"),
        ("sources.apiserver.kubeconfig=missing", 2, "missing"),
        ("sources.manifests.path=missing", 0, "sources.manifests.path is missing, which does not exist"),
        ("enforcement.runtimeEndpoint=unix://missing.sock", 0, "missing.sock, which does not exist"),
        ("state.directory=state", 0, "state.directory is state, which depends on the agent's working directory"),
    ],
)
def test_name_that_does_not_exist_is_reported(tmp_path, setting, status, words):
    memory = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
    agent = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}, **memory})
    agent.manifests.mkdir()
    correct, mistaken = (run(check, "--config", agent.write_config(), *more) for more in ([], ["--set", setting]))
    assert (correct.result, "warning" in correct.text, mistaken.result) == (0, False, status)
    mistake = Mistake("name that does not exist", setting, (words,), None)
    assert why_silent(mistake, correct, mistaken._replace(result=None)) == ""


def misplace(name):
    """Yield the mistakes in the name of a drop-in."""
    rng, stem = random.Random(name), PurePosixPath(name).stem
    paths = [("extension", f"config.d/{stem}{suffix}") for suffix in ("", ".yml", ".txt", ".conf", ",yaml", ".yaml ")]
    paths += [(kind, f"config.d/{stem}.{suffix}") for kind, suffix in misspell("yaml", rng)]
    paths += [(kind, f"{directory}/{name}") for kind, directory in misspell("config.d", rng)]
    paths += [("wrong level", f"{directory}{name}") for directory in ("", "conf.d/", "config/", "config.d/more/")]
    for kind, path in paths:
        yield Mistake(kind, f"config.d/{name}", (path,), path)


def test_mistake_in_the_name_of_a_drop_in_is_named(request, tmp_path):
    def judge(text, mistake):
        outcomes = []
        for name in (mistake.place, mistake.document):
            path = install(tmp_path, name, text)
            outcomes.append(check_installed(tmp_path))
            path.unlink()
        return why_silent(mistake, *outcomes)

    drop_ins = {PurePosixPath(path).name: text for path, text in inputs.written_files().items() if "config.d/" in path}
    cases = ((text, mistake) for name, text in drop_ins.items() for mistake in misplace(name))
    check_mistakes(request, cases, judge, {}, sample_size=8)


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
