"""No mistake in a configuration of the guides or in its file's name is silent."""

import json
from functools import cache
from pathlib import PurePosixPath

import pytest

from pinfold.commands.config.command import check as config_check
from tests.harness.agents import TWO_SOCKETS, Agent
from tests.mistakes import inputs
from tests.mistakes.changes import Mistake, make_file_mistakes, make_mistakes
from tests.mistakes.configurations import check_installed, check_settings, install, relocate
from tests.mistakes.verdicts import run, why_silent

EXCEPTIONS = {
    r"enforcement\.nri\.socket: value (?!type)": "`config check` connects to this socket, which test_preflight.py tests",
    r"podResources\.group: value (?!type)": "--sysroot skips the groups; see test_name_that_does_not_exist_is_reported",
    r"queues\.stateDirectory: value": "the directory is created, so any path is valid",
    r"queues\.lease\.(name|forward\.tlsServerName): value": "any name is valid",
    r".*\.port: value unit": "it is another valid port",
    r"sources\.kubelet\.url: value case": "a URL's scheme has no case",
    r"sources\.kubelet\.url: value separator: https://[\w.-]+:10250$": "it is a valid host name",
    r".*PolicyOptions\.[\w-]+: value case: (TRUE|True)$": "it means true, as in the kubelet",
}
FILE_EXCEPTIONS = {r".*: directory separator: config/d/": "pinfold looks only one level deep for misplaced files"}


def test_mistake_in_a_setting_is_named(check, tmp_path):
    @cache
    def check_correct(text):
        return check_settings(tmp_path, json.loads(text), is_correct=True)

    def judge(settings, mistake):
        correct = check_correct(json.dumps(settings))
        return why_silent(mistake, correct, check_settings(tmp_path, mistake.document, is_correct=False))

    cases = ((settings, mistake) for settings in inputs.configurations() for mistake in make_mistakes(settings))
    check(cases, judge, EXCEPTIONS, sample_size=36)


@pytest.mark.sampled(every=2)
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
    correct, mistaken = (
        run(config_check, "--config", agent.write_config(), *more) for more in ([], ["--set", setting])
    )
    assert (correct.result, "warning" in correct.text, mistaken.result) == (0, False, status)
    mistake = Mistake("value unknown name", setting, (words,), dict)
    assert why_silent(mistake, correct, mistaken._replace(result=None)) == ""


def test_mistake_in_the_name_of_a_drop_in_is_named(check, tmp_path):
    def judge(text, mistake):
        outcomes = []
        for name in (mistake.place, mistake.document):
            path = install(tmp_path, name, text)
            outcomes.append(check_installed(tmp_path))
            path.unlink()
        return why_silent(mistake, *outcomes)

    cases = []
    for path, text in inputs.written_files():
        if "config.d/" in path:
            settings = json.dumps(relocate(inputs.parse(text)[0], tmp_path, create=True))
            cases += [(settings, mistake) for mistake in make_file_mistakes(f"config.d/{PurePosixPath(path).name}")]
    check(cases, judge, FILE_EXCEPTIONS, sample_size=6)
