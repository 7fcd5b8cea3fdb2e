import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from click.testing import CliRunner, Result

from pinfold.commands.queues.command import command
from pinfold.errors import AgentError
from tests.parts.queues.accountant import clusters

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "queues" / "cluster.yaml"


def run(*args: str, text: str | None = None) -> Result:
    return CliRunner().invoke(command, list(args), input=text, standalone_mode=False)


def run_json(*args: str) -> tuple[int, Any]:
    result = run(*args, "-o", "json")
    assert result.exception is None
    return result.return_value, json.loads(result.stdout)


def test_status_shows_the_queue_tree_with_usage_bars() -> None:
    result = run("status", str(EXAMPLE))
    assert result.return_value == 0
    assert "  vision    200       cpu" in result.output
    assert "6.5 GPUs" in result.output
    code, shown = run_json("status", str(EXAMPLE))
    assert code == 0
    assert {each["name"]: each["fairShare"]["gpu"] for each in shown["queues"]} == {
        "research": 8,
        "vision": 3.5,
        "language": 6,
    }
    assert shown["violations"] == shown["problems"] == []


def test_status_explains_how_a_fair_share_is_calculated() -> None:
    result = run("status", str(EXAMPLE), "--queue", "vision")
    assert "queue research, gpu: fair share 8 GPUs of 8 GPUs in the cluster = quota 8 GPUs + " in result.output
    assert "queue vision, gpu: fair share 3.5 GPUs of 8 GPUs in research = quota 3.5 GPUs + " in result.output
    with pytest.raises(AgentError, match="nobody"):
        raise run("status", str(EXAMPLE), "--queue", "nobody").exception or AssertionError


@pytest.mark.parametrize(
    ("options", "code", "reason"),
    [
        (["--set", "main.cpu=8"], 0, "FITS"),
        (["--set", "main.cpu=12"], 1, "REJECTED"),
        (["--set", "main.cpu=12", "--scheduler-name", "other"], 0, "NOT_MANAGED"),
        (["--set", "main.memory=17Gi", "--strict"], 0, "FITS"),
        (["--set", "main.cpu=6001m", "--strict"], 1, "REJECTED"),
        ([], 0, "NO_GROWTH"),
    ],
)
def test_resize_check_exit_status_reflects_the_decision(options: list[str], code: int, reason: str) -> None:
    found, shown = run_json("check-resize", str(EXAMPLE), "--pod", "vision/serve", *options)
    assert (found, shown["reason"]) == (code, reason)


def check_only_pod(team, cpu) -> Result:
    """Check a resize of the only pod in the input, which requests 3 CPUs."""
    pod = {"apiVersion": "v1", "kind": "Pod", **clusters.pod("p", "3", nodeName="n1")}
    text = yaml.safe_dump_all([team, clusters.pod_group("pg", "team"), clusters.node("n1"), pod])
    return run("check-resize", "-", "--pod", "prod/p", "--set", f"c.cpu={cpu}", text=text)


@pytest.mark.parametrize(("status", "cpu", "code"), [(None, 4, 0), (None, 5, 1), ("1", 5, 1), ("4", 4, 1)])
def test_resize_check_never_counts_a_queue_below_its_only_pod(status, cpu, code) -> None:
    team = {**clusters.queue("team", cpu_limit=4000), "status": {"allocated": {"cpu": status}} if status else {}}
    assert check_only_pod(team, cpu).return_value == code


def test_resize_check_fails_if_the_queue_is_invalid() -> None:
    result = check_only_pod(clusters.queue("team", cpu_limit="4"), 60)
    assert result.return_value == 2
    assert "cannot be checked: Queue team is invalid" in result.output


def test_rejected_resize_has_a_hint() -> None:
    result = run("check-resize", str(EXAMPLE), "--pod", "vision/serve", "--set", "main.cpu=12")
    assert "pod vision/serve (PodGroup serve), queue vision, cpu" in result.output
    assert "2 CPUs more would fit" in result.output


def test_reclaim_command_reports_candidate_queues_and_victims() -> None:
    code, refused = run_json("reclaim", str(EXAMPLE), "--job", "vision/urgent")
    assert (code, refused["possible"], refused["victims"]) == (1, False, [])
    assert refused["candidates"]["language"]["steps"][-1]["amounts"] == {"allocated": 6, "quota": 8}
    code, taken = run_json("reclaim", str(EXAMPLE), "--job", "vision/urgent", "--in-quota-priority")
    assert (code, taken["possible"]) == (0, True)
    assert [victim["job"] for victim in taken["victims"]] == ["language/pretrain"]
    text = run("reclaim", str(EXAMPLE), "--job", "vision/urgent", "--in-quota-priority").output
    assert "decision: reclaim" in text


def test_simulate_runs_until_the_cluster_is_stable() -> None:
    code, shown = run_json("simulate", str(EXAMPLE), "--in-quota-priority")
    assert (code, shown["looped"], shown["waiting"]) == (
        0,
        False,
        {"language/pretrain": {"cpu": 8000, "memory": 64 * 2**30, "gpu": 2}},
    )
    assert (
        "reclaiming from language/pretrain by InQuotaQueuePriority"
        in run("simulate", str(EXAMPLE), "--in-quota-priority").output
    )


def test_status_command_accepts_json_on_stdin() -> None:
    queues = {
        "kind": "List",
        "apiVersion": "v1",
        "items": [{"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": "a"}}],
    }
    result = run("status", "-", "--total", "cpu=64,memory=512Gi,gpu=8", text=json.dumps(queues))
    assert "cpu 64 CPUs, memory 512 GiB, gpu 8 GPUs" in result.output


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["status", "no/such/file"], "no/such/file"),
        (["check-resize", str(EXAMPLE), "--pod", "gone"], "default/gone"),
        (["check-resize", str(EXAMPLE), "--pod", "vision/serve", "--set", "side.cpu=1"], "side"),
        (["check-resize", str(EXAMPLE), "--pod", "vision/serve", "--set", "cpu=1"], "pod-level"),
        (["check-resize", str(EXAMPLE), "--pod", "vision/serve", "--set", "main.gpu=1"], "main.gpu=1"),
        (["reclaim", str(EXAMPLE), "--job", "gone"], "default/gone"),
        (["status", str(EXAMPLE), "--total", "disk=1"], "disk=1"),
    ],
)
def test_invalid_arguments_are_reported(args: list[str], message: str) -> None:
    result = run(*args)
    assert result.exception is not None
    assert message in str(result.exception)


def test_malformed_document_is_reported_with_file_and_line(tmp_path: Path) -> None:
    path = tmp_path / "broken.yaml"
    path.write_text("kind: Queue\n---\n[}\n")
    assert "broken.yaml:3" in str(run("status", str(path)).exception)


def write(path: Path, *documents: object) -> str:
    path.write_text("---\n".join(yaml.safe_dump(each) for each in documents))
    return str(path)


def queue_object(name: str, **spec: object) -> dict[str, object]:
    unlimited = {each: {"quota": -1, "limit": -1, "overQuotaWeight": 1} for each in ("cpu", "memory", "gpu")}
    full = {"resources": unlimited, **spec}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}, "spec": full}


def pod_group(**spec: object) -> dict[str, object]:
    return {"apiVersion": "scheduling.run.ai/v2alpha2", "kind": "PodGroup", "metadata": {"name": "g"}, "spec": spec}


@pytest.mark.parametrize(
    ("documents", "status", "message"),
    [
        pytest.param([], 2, "no Queue objects found in", id="an empty file"),
        pytest.param([queue_object("a", parentqueue="b")], 2, "did you mean parentQueue?", id="a misspelt key"),
        pytest.param(
            [queue_object("a"), pod_group(minMembers=2)], 2, "did you mean minMember?", id="a misspelt key of a group"
        ),
        pytest.param(
            [queue_object("a"), pod_group(preemptibility="never")],
            2,
            "'never' is unknown",
            id="an unknown preemptibility",
        ),
        pytest.param([queue_object("a"), pod_group(inventedLater=True)], 0, "a  ", id="a key that may be newer"),
        pytest.param(
            [{**queue_object("a"), "kind": "queue"}],
            2,
            "queue is not supported; did you mean Queue?",
            id="a misspelt kind",
        ),
        pytest.param(
            [queue_object("a"), {"apiVersion": "v1", "kind": "Ｎｏｄｅ"}],
            2,
            "did you mean Node?",
            id="full-width letters",
        ),
        pytest.param(
            [queue_object("a", resources={"cpu": {"quota": "16"}})], 2, "must be a number", id="a number that is text"
        ),
        pytest.param(
            [
                queue_object("a"),
                {"apiVersion": "scheduling.volcano.sh/v1beta1", "kind": "Queue", "metadata": {"name": "b"}},
            ],
            0,
            "Queue b belongs to Volcano and is ignored",
            id="a queue of another scheduler",
        ),
        pytest.param(
            [queue_object("a", resources={"cpu": {"quota": 16}})],
            0,
            "the limit for cpu, gpu, memory is not set",
            id="no limit",
        ),
    ],
)
def test_unsupported_input_is_reported(tmp_path: Path, documents: list[object], status: int, message: str) -> None:
    result = run("status", write(tmp_path / "q.yaml", *documents))
    if isinstance(result.exception, AgentError):
        assert (result.exception.exit_status, message in str(result.exception)) == (status, True)
    else:
        assert (result.return_value, message in result.output) == (status, True)


def test_yaml_may_begin_with_a_brace(tmp_path: Path) -> None:
    (tmp_path / "q.yaml").write_text(
        "{apiVersion: scheduling.run.ai/v2, kind: Queue, metadata: {name: flow}, spec: {}}"
    )
    assert "flow" in run("status", str(tmp_path / "q.yaml")).output


def test_kai_scheduling_shard_settings_affect_the_reclaim_decision(tmp_path: Path) -> None:
    arguments = {"queuePriorityInQuotaReclaim": "true"}
    shard = {
        "apiVersion": "kai.scheduler/v1",
        "kind": "SchedulingShard",
        "metadata": {"name": "default"},
        "spec": {"plugins": {"proportion": {"arguments": arguments}}},
    }
    extra = write(tmp_path / "shard.yaml", shard)
    assert run_json("reclaim", str(EXAMPLE), extra, "--job", "vision/urgent")[0] == 0
    assert run_json("reclaim", str(EXAMPLE), "--job", "vision/urgent")[0] == 1


def test_queue_order_is_shown(tmp_path: Path) -> None:
    pods = [
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"kai.scheduler/queue": name}},
            "spec": {
                "schedulerName": "kai-scheduler",
                "containers": [{"name": "c", "resources": {"limits": {"cpu": "1"}}}],
            },
        }
        for name in ("a", "b")
    ]
    file = write(tmp_path / "q.yaml", queue_object("a", priority=50), queue_object("b", priority=90), *pods)
    assert run("status", file, "--order").output == "top level: b before a by priority (-90, -50)\n"


def test_cluster_dump_with_interleaved_logs_is_parsed(tmp_path: Path) -> None:
    """`kubectl cluster-info dump` and `jq .items[]` write concatenated JSON, interleaved logs, and directories."""
    logs = "==== START logs for container c of pod t/p ====\nkind: { \n==== END logs for container c of pod t/p ====\n"
    first = {"kind": "QueueList", "apiVersion": "scheduling.run.ai/v2", "items": [queue_object("one")]}
    second = {
        "kind": "List",
        "apiVersion": "v1",
        "items": [{"kind": "List", "apiVersion": "v1", "items": [queue_object("two")]}],
    }
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / "dump.json").write_text(f"{json.dumps(first, indent=4)}\n{logs}{json.dumps(second)}\n")
    assert [each["name"] for each in run_json("status", "-f", str(tmp_path))[1]["queues"]] == ["one", "two"]


def test_invalid_object_is_reported_with_file_and_line(tmp_path: Path) -> None:
    file = write(
        tmp_path / "q.yaml", queue_object("a"), queue_object("b", parentqueue="a"), queue_object("c", priority="high")
    )
    lines = Path(file).read_text().splitlines()
    result = run("status", file)
    assert result.return_value == 2
    for message in ("parentqueue", "priority: high"):
        line = next(number for number, text in enumerate(lines, 1) if message in text)
        assert f"q.yaml:{line}: " in result.output


def test_file_that_is_not_a_list_of_objects_is_reported(tmp_path: Path) -> None:
    (tmp_path / "q.yaml").write_text("No resources found in default namespace.\n")
    result = run("status", str(tmp_path / "q.yaml"))
    assert result.return_value == 2
    assert "'No resources found in default namespace.' is not a Kubernetes object" in result.output


def test_control_characters_in_objects_are_escaped(tmp_path: Path) -> None:
    evil = "q\x1b[2J\x07\nallocated"
    group = pod_group(queue=evil, priorityClassName=evil)
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p", "annotations": {"pod-group-name": "g"}},
        "spec": {"schedulerName": "kai-scheduler", "containers": []},
    }
    file = write(tmp_path / "q.yaml", queue_object("a"), group, pod)
    for command_line in (["status", file], ["simulate", file], ["reclaim", file, "--job", "g"]):
        output = run(*command_line).output
        assert "q\\u001b[2J\\u0007\\nallocated" in output
        assert all(line.isprintable() for line in output.splitlines())


def test_resize_check_rejects_a_negative_request() -> None:
    error = run("check-resize", str(EXAMPLE), "--pod", "vision/serve", "--set", "main.cpu=-1").exception
    assert isinstance(error, AgentError)
    assert (error.exit_status, "main.cpu: -1 is negative" in str(error)) == (2, True)


@pytest.mark.parametrize("option", ["--k-value=nan", "--k-value=inf", "--saturation-multiplier=nan"])
def test_numeric_options_must_be_finite(option: str) -> None:
    assert "not a finite number" in str(run("reclaim", str(EXAMPLE), "--job", "vision/urgent", option).exception)


def test_rejected_queue_is_shown_with_its_file_and_remedy(tmp_path: Path) -> None:
    path = write(tmp_path / "a.yaml", queue_object("orphan", parentQueue="gone"), queue_object("bad", priority="x"))
    for options in ([], ["--order"]):
        lines = [line for line in run("status", path, *options).output.splitlines() if line.startswith("rejected: ")]
        assert [line.startswith(f"rejected: {path}") and line.endswith(")") for line in lines] == [True, True], lines


@pytest.mark.parametrize(("labels", "status"), [({}, 0), ({"kai.scheduler/queue": "a"}, 2)])
def test_custom_resource_without_a_template_is_missing_input_only_in_a_queue(tmp_path: Path, labels, status) -> None:
    metadata, spec = {"name": "alerts", "labels": labels}, {"image": "a", "replicas": 1}
    other = {"apiVersion": "monitoring.coreos.com/v1", "kind": "Alertmanager", "metadata": metadata, "spec": spec}
    assert run("status", write(tmp_path / "a.yaml", queue_object("a"), other)).return_value == status


def test_deeply_nested_object_of_another_kind_is_skipped(tmp_path: Path) -> None:
    other = '{"apiVersion": "a.b/v1", "kind": "X", "metadata": {"name": "a"}, "spec":' + '{"a":' * 400 + "1" + "}" * 401
    (tmp_path / "a.json").write_text(json.dumps(queue_object("a")) + other)
    assert run("status", str(tmp_path / "a.json")).return_value == 0


def test_resize_check_shows_that_a_signed_amount_is_the_new_size() -> None:
    assert "the pod's requests: cpu 3 -> 2" in check_only_pod(clusters.queue("team"), "+2").output


@pytest.mark.parametrize(
    ("sizes", "is_valid"),
    [("c.cpu=20", False), ("cpu=2", False), ("c.memory=9Gi", False), ("c.cpu=8", True), ("c.cpu=20 cpu=20", True)],
)
def test_resize_check_rejects_containers_that_exceed_their_pod(sizes: str, is_valid: bool) -> None:
    whole = {"requests": {"cpu": "8", "memory": "8Gi"}, "limits": {"cpu": "8", "memory": "8Gi"}}
    pod = {"apiVersion": "v1", "kind": "Pod", **clusters.pod("p", "3", resources=whole)}
    text = yaml.safe_dump_all([clusters.queue("team"), clusters.pod_group("pg", "team"), clusters.node("n1"), pod])
    error = run("check-resize", "-", "--pod=prod/p", *(f"--set={size}" for size in sizes.split()), text=text).exception
    assert error is None if is_valid else "pod prod/p would be invalid" in str(error)
