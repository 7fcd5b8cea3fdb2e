"""`pinfold explain` for rendered charts, devices and edits, offline and with a running agent."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from pinfold.commands.explain.command import _choose_tone
from pinfold.model.text.verdicts import format_cause
from pinfold.support.display.table import Tone
from pinfold.support.parsing.documents import MAX_BYTES
from tests.commands.explaining import STATIC, Run, pod_spec_with_limits, run
from tests.harness.agents import Agent, pod_text, running
from tests.harness.custom_workloads import custom, ray, train_job
from tests.harness.files import dump_yaml
from tests.harness.workloads import SPEC, workload

__all__ = ["run"]  # a fixture

SERVICE = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}}
WITH_INIT = {**SPEC, "initContainers": [{"name": "load"}]}


def chart(*documents: object) -> str:
    return dump_yaml(*documents)


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with running(tmp_path_factory.mktemp("workloads"), resize={"exclusive": False}) as agent:
        agent.manifest("web", pod_text("web", "2"))
        agent.until_pod("web")
        yield agent


def socket(agent: Agent) -> tuple[str, Path]:
    return "--socket", agent.directory / "control.sock"


def test_explain_evaluates_the_workloads_in_a_rendered_helm_chart(run: Run) -> None:
    text = chart(SERVICE, workload("Deployment", pod=WITH_INIT, replicas=3), SERVICE, workload("CronJob"))
    status, out, err = run("explain", *STATIC, "-", stdin=text)
    assert (status, err) == (0, "note: skipped 2 Service (web, web)\n")
    assert [line for line in out.splitlines() if line[:1].strip()] == [
        "deployment default/web  Burstable, 3 of 3 replicas fit on this node",
        "cronjob default/web  Guaranteed, admitted",
    ]
    assert (
        "no exclusive CPUs for load, main: QoS class Burstable: init container load has no cpu or memory limit" in out
    )
    first = json.loads(run("explain", *STATIC, "-o", "json", "-", stdin=text)[1])[0]
    change = first["containers"][1]["whyShared"]["changes"][0]
    assert change == {"field": "spec.template.spec.initContainers[0].resources.requests[cpu]", "value": None}
    assert "warning: spec.template.spec.initContainers[0]" in run("explain", "--lint", "-", stdin=text)[1]


def test_helm_hooks_and_workloads_with_zero_replicas_do_not_consume_resources(run: Run) -> None:
    hook = {"name": "migrate", "annotations": {"helm.sh/hook": "pre-install"}}
    large = pod_spec_with_limits(cpu=16)
    documents = (workload("Job", hook, large), workload("Deployment", pod=large, replicas=0))
    text = chart(*documents, *[workload("DaemonSet", pod=large)] * 2)
    status, out, _ = run("explain", *STATIC, "-o", "json", "-", stdin=text)
    assert (status, [each["admitted"] for each in json.loads(out)]) == (1, [True, True, True, False])
    assert json.loads(out)[3]["podsInTheWay"] == ["default/daemonset/web"]


def test_linting_a_directory_skips_non_pod_manifests(run: Run, tmp_path: Path) -> None:
    (tmp_path / "service.yaml").write_text(chart(SERVICE))
    status, _, err = run("explain", "--lint", tmp_path)
    assert (status, "service.yaml: no pod found: skipped 1 Service" in err) == (2, True)
    (tmp_path / "web.yaml").write_text(chart(workload("Deployment")))
    assert run("explain", "--lint", tmp_path)[0] == 0
    (tmp_path / "export.yaml").write_text("")
    status, _, err = run("explain", "--lint", tmp_path)
    assert (status, "export.yaml: no pod found: the input is empty" in err) == (2, True)


@pytest.mark.long(light=True)
def test_status_and_queues_commands_report_an_empty_file(run: Run, agent: Agent, tmp_path: Path) -> None:
    (empty := tmp_path / "export.yaml").write_text("")
    assert f"{empty}: no pod found" in run("status", *socket(agent), "-f", empty)[2]
    queues = Path(__file__).resolve().parents[3] / "examples/queues/cluster.yaml"
    assert f"note: {empty} is empty" in "".join(run("queues", "status", queues, empty)[1:])


@pytest.mark.parametrize("kind", ["Pod", "Deployment"])
@pytest.mark.parametrize(("cpus", "status"), [(2, 0), (99, 1)])
def test_explain_notes_that_device_requests_are_not_checked(run: Run, kind: str, cpus: int, status: int) -> None:
    found, out, _ = run(
        "explain",
        *STATIC,
        "-",
        stdin=chart(workload(kind, pod=pod_spec_with_limits(cpu=cpus, **{"nvidia.com/gpu": 1}))),
    )
    assert found == status
    assert "note: nvidia.com/gpu is not checked" in out


def test_device_request_is_rejected_for_standalone_pods_but_not_jobs(run: Run, agent: Agent) -> None:
    text = chart(
        *(
            workload(kind, {"name": "a"}, pod_spec_with_limits(cpu=2, **{"nvidia.com/gpu": 1}))
            for kind in ("Pod", "Job")
        )
    )
    out = run("explain", *socket(agent), "-o", "json", "-", stdin=text)[1]
    assert [each["reason"] for each in json.loads(out)] == ["OutOfnvidia.com/gpu", ""]


@pytest.mark.long(light=True)
def test_explain_accepts_a_helm_chart_above_the_manifest_size_limit(run: Run, agent: Agent) -> None:
    large = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"file": "x" * MAX_BYTES}}
    status, out, err = run("explain", *socket(agent), "-o", "json", "-", stdin=chart(large, workload("Deployment")))
    (found,) = json.loads(out)
    assert (status, err, found["resize"]) == (0, "note: skipped 1 ConfigMap (without a name)\n", None)
    assert found["containers"][0]["cpus"] not in ("", agent.cpus()["web"])


def test_explain_predicts_the_agents_decision_for_an_edited_manifest(run: Run, agent: Agent) -> None:
    agent.manifest("db", pod_text("db", "2"))
    agent.until_pod("db")
    status, out, _ = run("explain", *socket(agent), "-", stdin=pod_text("db", "4"))
    assert (status, out.splitlines()[0]) == (1, "pod default/db  Guaranteed, resize infeasible")
    agent.manifest("db", pod_text("db", "4"))
    pod = agent.until(lambda found: found["pods"][-1]["resize"] == "infeasible")["pods"][-1]
    assert format_cause(pod["resizeMessage"]) in out
    for each in (out, run("explain", *socket(agent), "db")[1], run("status", *socket(agent))[1]):
        assert "set resize.exclusive: true" in each
    assert run("explain", *socket(agent), "-", stdin=pod_text("db", "4"))[0] == 1


def test_status_explains_besteffort_qos_only_when_filtered_by_pod_name(run: Run, agent: Agent) -> None:
    agent.manifest("shared", pod_text("idle") + "---\n" + pod_text("almost", "1500m"))
    agent.until_pod("almost")
    out = run("status", *socket(agent))[1]
    assert "default/almost shares CPUs: container main requests 1500m cpu" in out
    assert "default/idle shares" not in out
    assert "default/idle shares CPUs: QoS class BestEffort" in run("status", *socket(agent), "idle")[1]


def test_explain_suggests_offline_flag_when_no_agent_is_running(run: Run, tmp_path: Path) -> None:
    status, _, err = run("explain", "--socket", tmp_path / "none.sock", "-", stdin=pod_text("web"))
    assert (status, "add --offline or --lint" in err) == (3, True)


def test_explain_shows_free_memory_reserved_for_multi_numa_allocations(run: Run) -> None:
    memory = ("memoryManagerPolicy=Static", "reservedMemory=[{numaNode: 0, limits: {memory: 100Mi}}]")
    settings = [word for each in (*memory, "topologyManagerPolicy=best-effort") for word in ("--set", each)]
    text = pod_text("wide", "2", memory="70Gi") + "---\n" + pod_text("next", "2")
    status, out, _ = run("explain", *STATIC, *settings, "-", stdin=text)
    assert status == 0
    assert "NUMA 1: 43.5 GiB of 57.0 GiB free, usable only by allocations that span NUMA 0,1" in out


@pytest.mark.long
def test_invisible_character_in_manifest_does_not_release_the_pods_cpus(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("web", pod_text("web", "2"))
        (before,) = agent.until_pod("web")["pods"]
        agent.manifest("web", pod_text("web", "2").replace(" limits:", " \u00a0limits:"))
        for restart in (False, True):  # after a restart, the agent has never read a valid form of the file
            if restart:
                agent.stop()
                agent.start()
            status = agent.until(lambda found: any("invisible character U+00A0" in each for each in found["problems"]))
            assert [(pod["uid"], pod["containers"]) for pod in status["pods"]] == [
                (before["uid"], before["containers"])
            ]


@pytest.mark.parametrize(
    ("version", "kind", "advice"),
    [
        ("apps/v1", "DEPLOYMENT", "did you mean Deployment?"),
        ("batch/v1", "Cronjob", "did you mean CronJob?"),
        ("v1", "ReplicationControler", "did you mean ReplicationController?"),
        ("apps/v1", "Workload", "use one of Deployment, "),
    ],
)
def test_misspelt_kind_of_a_built_in_workload_is_rejected(run: Run, version: str, kind: str, advice: str) -> None:
    document = {**workload("Deployment"), "apiVersion": version, "kind": kind}
    status, _, err = run("explain", "--lint", "-", stdin=chart(document))
    assert (status, advice in err) == (2, True)


@pytest.mark.parametrize("text", [chart(workload("Deployment")), chart(SERVICE), "a: [", ""])
def test_lint_escapes_control_characters_in_file_names(run: Run, tmp_path: Path, text: str) -> None:
    (tmp_path / "a\x1b]0;x\nb.yaml").write_text(text)
    _, out, err = run("explain", "--lint", tmp_path)
    assert r"a\u001b]0;x\nb.yaml" in out + err


def test_lint_accepts_eviction_responders(run: Run) -> None:
    pod = {**pod_spec_with_limits(cpu=1), "evictionResponders": [{"name": "example.com/drain"}]}
    status, out, _ = run("explain", "--lint", "-", stdin=chart(workload("Deployment", pod=pod)))
    assert (status, "no problems found" in out) == (0, True)


def test_explain_rejects_a_file_with_too_many_pods(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.pods.formats.workloads.pod_templates.MAX_PODS", 1)
    code, out, errors = run("explain", "--lint", "-", stdin="---\n".join(map(pod_text, "ab")))
    assert (code, out) == (2, "")
    assert "pod default/b exceeds the limit of 1 pods per file" in errors


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("cpu", "replicas", "tone"),
    [("1", 1, Tone.GOOD), ("1", 2, Tone.GOOD), ("2", 5000, Tone.WARNING), ("5000", 1, Tone.BAD), ("5000", 2, Tone.BAD)],
)
def test_verdict_is_colored_by_how_many_replicas_fit(run: Run, cpu: str, replicas: int, tone: Tone) -> None:
    template = {"metadata": {}, "spec": pod_spec_with_limits(cpu=cpu)}
    spec = {"replicas": replicas, "template": template}
    manifest = chart({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
    (explanation,) = json.loads(run("explain", "--sample", "-o", "json", "-", stdin=manifest)[1])
    assert _choose_tone(explanation) is tone


RAY_CLUSTER = custom("ray.io", "RayCluster", **ray(replicas=10, numOfHosts=2))
WORKERS = "spec.workerGroupSpecs[0].template"


def test_templates_of_a_custom_resource_are_named_by_their_paths(run: Run, agent: Agent) -> None:
    status, out, _ = run("explain", "--sample", "-", stdin=chart(RAY_CLUSTER))
    assert (status, [line for line in out.splitlines() if line[:1].strip()]) == (
        0,
        [
            "raycluster default/a spec.headGroupSpec.template  Guaranteed, admitted",
            f"raycluster default/a {WORKERS}  Guaranteed, 14 of 20 replicas fit on this node",
        ],
    )
    assert "replicas: 10 (spec.workerGroupSpecs[0].replicas) x 2 (spec.workerGroupSpecs[0].numOfHosts)" in out
    for mode in (["--lint"], socket(agent)):
        out = run("explain", *mode, "-o", "json", "-", stdin=chart(RAY_CLUSTER))[1]
        assert [(each["path"], each["replicas"]) for each in json.loads(out)][1:] == [(WORKERS, 20)]
        assert "wait-gcs-ready" in out


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("kind", "spec", "expected"),
    [
        ("Alertmanager", "{image: a, replicas: 1}", 0),
        ("Alertmanager", "{image: a, replicas: 1, storage: {resources: {requests: {storage: 1Gi}}}}", 0),
        ("Collector", "{image: a, replicas: 1, scrapers: {cpu: {}, memory: null}}", 0),
        ("Database", "{image: a, replicas: 1, size: {cpu: 2}}", 2),
        ("Database", "{main: {resources: {limits: {cpu: 1}}}, backup: {image: a, args: []}}", 0),
        ("Database", "{podTemplate: {spec: {nodeSelector: {a: b}}}}", 0),
        ("Database", "{template: {spec: {containers: [{name: a}, 7]}}}", 0),
        ("Database", "{template: {spec: {containers: [{name: a, resources: {limits: {cpu: two}}}]}}}", 2),
        ("Rollout", "{workloadRef: {kind: Deployment, name: elsewhere}}", 0),
        ("BackupJob", "{target: db}", 0),
        ("BackupJob", "{target: db, memory: 1Gi}", 2),
        ("BackupJob", "{resources: {cpu: 2}}", 2),
        ("CephCluster", "{resources: {osd: {limits: {cpu: 2, memory: 4Gi}}}}", 0),
        ("HelmRelease", "{values: {initResources: {requests: {cpu: 1}}}}", 0),
        ("Database", "{resources: {cpu: 2}}", 0),
        ("Database", "{resources: {cpu: 2}, backup: {image: a, replicas: 1, cpu: 1}}", 2),
        ("Training", "{trainingReplicaSpecs: {Worker: {resources: {cpu: 2}}}}", 2),
        ("Workflow", "{manifest: 'containers: [{name: a}]'}", 0),
        ("Workflow", "{manifest: 'containers: [{name: a, resources: {limits: {cpu: 2}}}]'}", 2),
    ],
)
def test_unchecked_part_changes_the_exit_status_only_if_it_is_a_workload_with_requests(
    run: Run, kind: str, spec: str, expected: int
) -> None:
    unchecked = custom("example.com", kind, **yaml.safe_load(spec))
    status, _, err = run("explain", "--lint", "-", stdin=chart(workload("Deployment"), unchecked))
    assert (status, err.startswith("not checked: ")) == (expected, True)


def test_unchecked_workload_is_named_and_is_an_error_if_no_pod_was_checked(run: Run, agent: Agent) -> None:
    for mode in (["--lint"], ["--sample"], socket(agent)):
        status, out, err = run("explain", *mode, "-", stdin=chart(workload("Deployment"), train_job()))
        assert (status, "deployment default/web" in out) == (0, True)
        assert err.startswith("not checked: standard input:")
        assert "trainjob default/a: spec.trainer.resourcesPerNode: is not set" in err
        assert run("explain", *mode, "-", stdin=chart(train_job()))[0] == 2
    too_large = workload("Deployment", pod=pod_spec_with_limits(cpu=99))
    assert run("explain", "--sample", "-", stdin=chart(too_large, train_job()))[0] == 1


@pytest.mark.long
def test_running_agent_admits_a_pod_with_a_misspelt_key_and_shows_the_warning(run: Run, tmp_path: Path) -> None:
    text = chart(workload("Pod", {"name": "web", "labels": {"example.com/teams": "a"}}))
    advice = "use example.com/team in metadata.labels"
    with running(tmp_path, reports={"queueLabel": "example.com/team"}) as agent:
        assert advice in run("explain", *socket(agent), "-", stdin=text)[1]
        assert advice in agent.control.call("explain", {"manifest": text})["pods"][0]["text"]
        agent.manifest("web", text)
        status = agent.until_pod("web")
        (details,) = status["problemDetails"]
        assert (status["ready"], details["kind"], details["pods"]) == (True, "podMetadata", ["default/web"])
        assert details["remedy"] == "use example.com/team in metadata.labels"
        assert advice in run("status", *socket(agent))[1]
        assert run("explain", *socket(agent), "web")[1].count(advice) == 1
    for mode in ("--lint", "--sample"):
        status, out, _ = run("explain", mode, "--set", "reports.queueLabel=example.com/team", "-", stdin=text)
        assert (status, advice in out) == (0, True)


def test_result_does_not_suggest_that_the_templates_of_an_object_fit_together(run: Run) -> None:
    caveat = "all pods of this object may not fit together"
    assert run("explain", "--sample", "-", stdin=chart(RAY_CLUSTER))[1].count(caveat) == 2
    assert caveat not in run("explain", "--sample", "-", stdin=chart(workload("Deployment")))[1]


def test_job_of_a_cloud_service_is_no_workload(run: Run) -> None:
    job = custom("cloudscheduler.cnrm.cloud.google.com", "CloudSchedulerJob", schedule="@daily")
    status, _, err = run("explain", "--lint", "-", stdin=chart(workload("Deployment"), job))
    assert (status, err) == (0, "note: skipped 1 CloudSchedulerJob (a)\n")
