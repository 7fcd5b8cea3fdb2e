"""Past usage from a QueueUsage document, and its weight `--k-value`."""

import json
from pathlib import Path

import pytest

from pinfold.parts.queues.accountant.object_files import ObjectFileError
from tests.harness.contended_queues import FLAT, competing_queues
from tests.parts.queues.manifests import QUEUE, Document, answer, gpu_shares, pod, queue, run, template, usage

NESTED = [
    *(queue(name) for name in ("x", "y")),
    *(queue(name, parentQueue=name[0]) for name in ("x1", "x2", "y1")),
    *competing_queues("x1", "y1"),
]
HEAD = "apiVersion: pinfold.dev/v1\nkind: QueueUsage\n"


def write_usage_file(tmp_path: Path, content: Document | str) -> str:
    path = tmp_path / "usage.yaml"
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return str(path)


# weight 0.5 each: a gets 0.5 + k * (0.5 - 0.75), at least 0, and b gets 0.5 + k * (0.5 - 0.25)
@pytest.mark.parametrize(("k_value", "a", "b"), [("0", 4, 4), ("0.5", 3, 5), ("1", 2, 6), ("3", 0, 8)])
def test_k_value_scales_the_effect_of_past_usage(tmp_path: Path, k_value: str, a: int, b: int) -> None:
    document = usage(a={"gpu": 0.75}, b={"gpu": 0.25})
    for documents, options in ((FLAT, ("--usage", write_usage_file(tmp_path, document))), ([*FLAT, document], ())):
        status, output = answer(documents, "status", "--k-value", k_value, *options)
        assert (status, gpu_shares(output)) == (0, {"a": a, "b": b})
        assert not any("k-value" in each for each in output["remarks"])


def test_past_usage_does_not_affect_quota_or_other_resources() -> None:
    guaranteed = [queue("a", 5), *FLAT[1:], usage(a={"gpu": 1})]
    assert gpu_shares(answer(guaranteed, "status")[1]) == {"a": 5, "b": 3}
    assert gpu_shares(answer([*FLAT, usage(a={"cpu": 1, "memory": 1})], "status")[1]) == {"a": 4, "b": 4}


@pytest.mark.parametrize(("parent", "x"), [({}, 2), ({"x": {"gpu": 0.25}}, 4)])
def test_parent_usage_defaults_to_sum_of_its_children(parent: Document, x: int) -> None:
    document = usage(x1={"gpu": 0.25}, x2={"gpu": 0.5}, y1={"gpu": 0.25}, **parent)
    assert gpu_shares(answer([*NESTED, document], "status")[1]) == {"x": x, "y": 8 - x, "x1": x, "x2": 0, "y1": 8 - x}


def test_starved_queue_reclaims_from_queue_with_high_past_usage() -> None:
    cluster = [*FLAT[:3], pod("a", template(8, {QUEUE: "a"}, nodeName="n1")), FLAT[-1]]
    for documents, starts in ((cluster, False), ([*cluster, usage(a={"gpu": 1})], True)):
        assert answer(documents, "reclaim", "--job", "b")[1]["possible"] is starts
        assert [each["job"] for each in answer(documents, "simulate")[1]["events"]] == ["default/b"] * starts


def test_fair_share_explanation_shows_past_usage() -> None:
    documents = [*FLAT, usage(a={"gpu": 0.75})]
    assert "over-quota weight 1, past usage 0.75)" in run(documents, "status", "--queue", "a").stdout
    steps = answer(documents, "status", "--queue", "a")[1]
    assert [step["values"] for step in steps if "values" in step] == [{"past usage": 0.75}]


@pytest.mark.parametrize("command", [("status",), ("status", "--queue", "a"), ("reclaim", "--job", "a"), ("simulate",)])
def test_output_warns_when_k_value_is_set_without_usage_data(command: tuple[str, ...]) -> None:
    shard = {"apiVersion": "kai.scheduler/v1", "kind": "SchedulingShard", "metadata": {"name": "default"}}
    note = "note: the k-value 1 has no effect without past usage"
    assert note in run(FLAT, *command, "--k-value", "1").output
    assert note in run([*FLAT, {**shard, "spec": {"kValue": 1}}], *command).output
    assert "k-value" not in run(FLAT, *command).output


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (HEAD + "queues: {a: {gpu: 24}}", "queues[a].gpu: must be a number from 0 to 1, not 24"),
        (HEAD + "queues: {a: {gpu: -0.1}}", "queues[a].gpu: must be a number from 0 to 1"),
        (HEAD + "queues: {a: {cpu: .nan}}", "queues[a].cpu: must be a number from 0 to 1"),
        (HEAD + "queues: {a: {gpu: true}}", "queues[a].gpu: must be a number from 0 to 1"),
        (HEAD + "queues: {a: {gpu: 50%}}", "queues[a].gpu: must be a number from 0 to 1"),
        (HEAD + "queues: {a: {gpus: 0.5}}", "queues[a][gpus]: is not a queue resource"),
        (HEAD + "queues: {a: 0.5}", "queues[a]: must be an object"),
        (HEAD + "queues: {c: {gpu: 0.5}}", "queue c does not exist"),
        (HEAD + "queues: [a]", "queues: must be an object"),
        (HEAD + "queue: {}", "queue: is not a field"),
        (HEAD + "queues: {", ""),
        ("a: {gpu: 0.5}", "apiVersion: is missing"),
        ("", "is empty"),
    ],
)
def test_invalid_usage_file_error_names_file_and_queue(tmp_path: Path, text: str, message: str) -> None:
    path = write_usage_file(tmp_path, text)
    with pytest.raises(ObjectFileError) as raised:
        run(FLAT, "status", "--usage", path)
    assert str(raised.value).startswith(f"{path}:")
    assert message in str(raised.value)


def test_missing_usage_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ObjectFileError, match=r"absent\.yaml: No such file"):
        run(FLAT, "status", "--usage", str(tmp_path / "absent.yaml"))


def test_status_reports_invalid_usage_and_usage_of_deleted_queue() -> None:
    status, output = answer([*FLAT, usage(a={"gpu": 24})], "status")
    assert (status, gpu_shares(output)) == (2, {"a": 4, "b": 4})
    assert output["problems"][0].startswith("standard input: QueueUsage: queues[a].gpu")
    status, output = answer([*FLAT, usage(deleted={"gpu": 1})], "status")
    assert (status, output["remarks"]) == (0, ["QueueUsage: queue deleted does not exist, so its entry is ignored"])
