"""The agent reports configuration files that differ in meaning from the configuration that it runs."""

import json
import os
import threading

import pytest
from click.testing import CliRunner

from pinfold.commands.doctor import command as doctor
from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.kubelet.merged import KubeletConfig
from pinfold.config.load import load
from pinfold.config.resolve.kubelet.settings import apply_kubelet_defaults
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.startup import config_watch
from pinfold.startup.config_watch import ConfigWatch
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, running

DIFFERS = "the configuration files differ from the running configuration: "
BASE = "cpuManagerPolicy: static\nreservedSystemCPUs: '0-1'\n"
RELOAD = " (run `pinfold config reload`)"
RESTART = " (restart the agent, for example with `systemctl restart pinfold`)"


class Files:
    """A configuration directory, and the watch of an agent that has started with it."""

    def __init__(self, directory, text=BASE, flags=None, **options):
        self.path = directory / "config.yaml"
        self.path.write_text(text)
        flags = {"node.root": str(TWO_SOCKETS), **(flags or {})}
        self.watch = ConfigWatch(load(self.path, flags), self.path, flags, **options)
        assert self.check() == []

    def problems(self):
        return [each.removeprefix(DIFFERS) for each in self.watch.problems()]

    def check(self, text=None):
        if text is not None:
            self.path.write_text(text)
        self.watch.check(BoundedCalls(PATIENCE_SECONDS))
        return self.problems()


def test_edit_is_reported_until_it_is_reloaded_or_undone(tmp_path):
    files, edited = Files(tmp_path), BASE + "topologyManagerPolicy: restricted\nnode: {maxPods: 9}"
    assert files.check(edited) == ["topologyManagerPolicy, node.maxPods" + RELOAD]
    assert files.check(BASE) == []
    files.path.write_text(edited)
    files.watch.rules.reload(CPUSet())
    assert (files.problems(), files.check()) == ([], [])


def test_key_that_needs_a_restart_is_still_reported_after_a_reload(tmp_path):
    files = Files(tmp_path)
    assert files.check(BASE + "cpuCFSQuota: false\nhttp: {port: 1}") == ["cpuCFSQuota, http.port" + RESTART]
    files.watch.rules.reload(CPUSet())
    assert files.problems() == ["http.port" + RESTART]


def test_edit_that_a_reload_rejects_is_still_reported(tmp_path):
    files = Files(tmp_path)
    files.path.write_text(BASE.replace("0-1", "4000"))
    with pytest.raises(AgentError):
        files.watch.rules.reload(CPUSet())
    assert files.problems() == ["reservedSystemCPUs" + RELOAD]


def test_added_and_removed_drop_ins_are_noticed(tmp_path):
    files = Files(tmp_path)
    (tmp_path / "config.d").mkdir()
    (drop_in := tmp_path / "config.d/a.yaml").write_text("enforcement: {nri: {}}")
    assert files.check() == ["enforcement.nri" + RESTART]
    drop_in.rename(drop_in.with_suffix(".yml"))
    assert [each.startswith("a setting is ignored") for each in files.check()] == [True]
    drop_in.with_suffix(".yml").unlink()
    assert files.check() == []


def test_invalid_or_missing_file_is_one_problem(tmp_path):
    files = Files(tmp_path)
    (problem,) = files.check("a: 1\nb: 2\n")
    assert problem.startswith(
        f"they are invalid: {files.path}:1: a: unknown key; {files.path}:2: b: unknown key (correct"
    )
    files.path.unlink()
    assert ["No such file" in each for each in files.check()] == [True]
    assert files.check(BASE) == []


def test_advice_in_a_pod_is_to_use_a_rollout(tmp_path, monkeypatch):
    monkeypatch.setenv("PINFOLD_POD", "pinfold-x")
    assert Files(tmp_path).check(BASE + "cpuCFSQuota: false") == [
        "cpuCFSQuota (wait for the rollout, or apply the change with Helm or `kubectl apply -k`)"
    ]


def test_comments_spelling_defaults_and_overridden_keys_are_no_difference(tmp_path):
    files = Files(tmp_path, BASE + "kubeReserved: {memory: 1Gi}", {"http.port": 1})
    same = "# note\nkubeReserved: {memory: 1024Mi}\nhttp: {port: 2}\ncpuCFSQuota: true\n" + BASE.replace("0-1", "1,0")
    assert files.check(same) == []


def test_disabling_a_section_that_is_on_by_implication_is_a_difference(tmp_path):
    text = BASE + "sources: {pods: {}}\n"
    assert Files(tmp_path, text).check(text + "podResources: {upstream: null}") == ["podResources.upstream" + RESTART]


def test_settings_inherited_from_the_kubelet_are_no_difference(tmp_path):
    (kubelet_file := tmp_path / "kubelet.yaml").write_text("kind: KubeletConfiguration\nkubeReserved: {memory: 1Gi}")
    node = {"maxPods": 250}
    kubelet = Kubelet(tmp_path, on_disk=KubeletConfig({}, {}, node=node))
    text = BASE + f"kubeletConfig: {kubelet_file}\n"
    files = Files(tmp_path, text, apply_defaults=lambda config: apply_kubelet_defaults(config, kubelet))
    kubelet_file.write_text("kind: KubeletConfiguration\nkubeReserved: {memory: 2Gi}")
    node["maxPods"] = 300
    assert files.check(text + "# note") == []
    assert files.check(text + "node: {maxPods: 110}") == ["node.maxPods" + RELOAD]


def test_unchanged_files_and_pipes_are_not_read(tmp_path, monkeypatch):
    files = Files(tmp_path)
    monkeypatch.setattr(config_watch, "load", lambda *_: 1 / 0)
    assert files.check() == []
    files.path.unlink()
    os.mkfifo(files.path)
    assert files.check() == []


def test_hung_disk_keeps_the_previous_result(tmp_path, monkeypatch):
    files, recovered, calls = Files(tmp_path), threading.Event(), BoundedCalls(0.01)
    before = files.check(BASE + "cpuCFSQuota: false")
    monkeypatch.setattr(config_watch, "_stamp_files", lambda path: recovered.wait(PATIENCE_SECONDS) and None)
    try:
        for _ in range(2):
            files.watch.check(calls)
        assert (files.problems(), calls.running_call_names()) == (before, ["configuration"])
    finally:
        recovered.set()


@pytest.mark.long(light=True)
def test_running_agent_notices_an_edit_and_doctor_warns(tmp_path):
    with running(tmp_path) as agent:
        agent.config["topologyManagerPolicy"] = "restricted"
        path, expected = agent.write_config(), DIFFERS + "topologyManagerPolicy" + RELOAD
        assert agent.until(lambda status: status["problems"] == [expected])["ready"]
        findings = json.loads(CliRunner().invoke(doctor, [f"--config={path}", "-ojson"]).stdout)["findings"]
        assert [(each["level"], each["text"]) for each in findings if each["check"] == "config"] == [
            ("warning", expected)
        ]
        agent.control.call("reload", {})
        assert agent.status()["problems"] == []
