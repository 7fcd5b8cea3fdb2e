"""A mistake in the queue objects changes nothing, or `config check` and `status` name the file, the field and the remedy."""

from __future__ import annotations

import os
import random
import re
from importlib.resources import files

import pytest
import yaml

from agent.accountant.queries import NotInSyncError, QueueQueries
from agent.daemon.preflight import check_queue_input
from agent.formats.queue_objects import decode_objects
from agent.queues.output.text import remark_lines
from tests.docs.pages import ROOT
from tests.mistakes.mutations import Mutation, mutate
from tests.mistakes.queue_host import FileHost, queue_object

SEED = int(os.environ.get("PINFOLD_MISTAKES_SEED", "0"))
REMEDY = re.compile(r"did you mean|\b(write|set|move|remove|correct|add|raise|lower|rename|use|complete|fix|put)\b")


def read_guide(name: str) -> list[dict]:
    """Return the Queues that a guide writes, also through the shell function of the teams guide."""
    text = (ROOT / "docs/guides" / name).read_text()
    (template,) = re.findall(r"^apiVersion: scheduling.run.ai/v2\n.*?(?=^END)", text, re.MULTILINE | re.DOTALL)
    calls = re.findall(r"queue (\w+) (\d+) (\d+) (\d+);", text) or [()]
    return [
        yaml.safe_load(re.sub(r"\$(\d)", lambda match, call=call: call[int(match[1]) - 1], template)) for call in calls
    ]


def read_example(text: str) -> list[dict]:
    return [each for each in yaml.safe_load_all(text) if each["kind"] in ("Queue", "PodGroup", "PriorityClass")]


INPUTS = {
    "teams": lambda: read_guide("teams.md"),
    "occupancy": lambda: read_guide("occupancy.md"),
    "demo": lambda: read_example((files("agent.examples") / "queues.yaml").read_text()),
    "cluster": lambda: read_example((ROOT / "examples/queues/cluster.yaml").read_text()),
}


def why_it_is_no_mistake(mutation: Mutation, original: dict) -> str:
    """Return why no program can tell that a variant is a mistake; "" if it can."""
    key = mutation.path[-1]
    optional = ("priority", "parentQueue", "overQuotaWeight", "creationTimestamp", "namespace")
    if mutation.kind == "omitted" and (
        key in optional or (original["kind"] == "PodGroup" and mutation.path[0] == "spec")
    ):
        return "the field is optional"
    if mutation.kind == "negative" and key in ("priority", "value", "minMember"):
        return "the value may be negative"
    if mutation.kind.startswith("value") and key == "creationTimestamp":
        return "it may be another valid time"
    if mutation.kind.startswith("value") and original["kind"] == "PodGroup" and mutation.path[0] == "metadata":
        return "it is another PodGroup; a pod without a queue label that names the missing one is a problem"
    if mutation.kind.startswith("value") and original["kind"] == "PriorityClass" and key == "name":
        return "KAI-Scheduler's own class of that name applies"
    return ""


@pytest.fixture
def host(tmp_path):
    yield (host := FileHost(tmp_path))
    host.kill()


def check_mutations(host: FileHost, documents: list[dict], count: int | None) -> None:
    """Apply variants to an agent on which a pod runs in each leaf queue, and a pod of 40 CPUs is rejected by its limit."""
    queues = {each["metadata"]["name"]: each["spec"] for each in documents if each["kind"] == "Queue"}
    leaves = [name for name in queues if all(spec.get("parentQueue") != name for spec in queues.values())]
    bounded = next(name for name in leaves if queues[name]["resources"]["cpu"]["limit"] > 0)
    manages_gpus = any(spec["resources"]["gpu"]["quota"] > 0 for spec in queues.values())
    host.save(*documents)
    host.start()
    for name in leaves:
        host.put(name, name, "100m", "preemptible")
    host.put("big", bounded, 40, "preemptible")
    assert (host.problems(), host.config_check(), host.reasons()) == ("", ([], []), {"big": "OverQueue"})
    variants = [(index, mutation) for index, each in enumerate(documents) for mutation in mutate(each, SEED)]
    silent = []
    for index, mutation in (
        variants if count is None else random.Random(SEED).sample(variants, min(count, len(variants)))
    ):
        original, changed = documents[index], [*documents[:index], mutation.document, *documents[index + 1 :]]
        host.edit(*changed)
        label = f"{original['kind']} {original['metadata']['name']}: {mutation.label}"
        assert (list(host.sizes()), host.reasons()) == (leaves, {"big": "OverQueue"}), label
        if why_it_is_no_mistake(mutation, original) or is_unchanged(original, mutation.document):
            continue
        errors, warnings = check_queue_input(host.loaded.config)
        outputs = {"config check": "\n".join([*(f"{error} ({error.hint})" for error in errors), *warnings])}
        if manages_gpus or not (mutation.kind == "omitted" and "gpu" in mutation.path):
            outputs["status"] = host.problems()
        fields = [str(mutation.path[-1]), str(mutation.written)]
        fields += ["parentQueue", "metadata.name"] if mutation.path == ("metadata", "name") else []
        for place, text in outputs.items():
            if not (str(host.file.parent) in text and any(field in text for field in fields) and REMEDY.search(text)):
                silent.append(f"{label}: {place}: {text!r}")
    assert not silent, "\n".join(silent)
    host.edit(*documents)
    assert host.problems() == ""


def is_unchanged(original: dict, changed: dict) -> bool:
    before, after = decode_objects([original]), decode_objects([changed])
    return all(getattr(before, kind) == getattr(after, kind) for kind in ("queues", "pod_groups", "priority_classes"))


@pytest.mark.parametrize("name", ["teams", "cluster"])
def test_some_mistakes_in_one_field_are_named(host, name):
    check_mutations(host, INPUTS[name](), 20)


@pytest.mark.long
@pytest.mark.parametrize("name", INPUTS)
def test_more_mistakes_in_one_field_are_named(host, name, request):
    check_mutations(host, INPUTS[name](), None if request.config.getoption("--exhaustive") else 120)


TEAM = yaml.safe_dump(queue_object("team"), sort_keys=False)


def with_memory(limit: int) -> dict:
    document = queue_object("team")
    document["spec"]["resources"]["memory"]["limit"] = limit
    return document


@pytest.mark.parametrize(
    ("name", "documents", "is_error", "message"),
    [
        ("teams.yaml", [TEAM, TEAM], True, "teams.yaml:16: duplicate key 'apiVersion'"),
        ("teams.yaml", [TEAM.replace("team", "[team")], True, "correct the file"),
        ("teams.yaml", [queue_object("team", limit=-1), queue_object("team")], True, "metadata.name: is defined more"),
        ("teams.yaml", [queue_object("team", parentQueue="team")], True, "spec.parentQueue: is its own ancestor"),
        ("teams.yaml", ["team\n"], True, "teams.yaml: 'team' is not a Kubernetes object"),
        ("teams.yaml", [""], False, "queues: has no Queue"),
        ("teams.yaml", [TEAM[: TEAM.index("kind")]], False, "a document without a kind"),
        ("teams.yaml", [TEAM[: TEAM.index("  resources")]], False, "spec.resources is missing"),
        ("teams.yaml.txt", [TEAM], False, "teams.yaml.txt: is not read; rename it"),
        ("teams.YAML", [TEAM], False, "teams.YAML: is not read"),
        ("more/teams.yaml", [TEAM], False, "more: subdirectories are not read"),
        ("teams.yaml", [queue_object("team", 2, 4)], False, "cpu.limit: 4 is in millicores, and so less than one CPU"),
        ("teams.yaml", [with_memory(64)], False, "for 64 GiB, write 68719"),
        ("teams.yaml", [with_memory(64 << 30)], False, "for 68719476736 bytes, write 68719"),
        ("teams.yaml", [queue_object("team", 4000, 2000)], False, "cpu.limit: 2000 is below the quota of 4000"),
        ("teams.yaml", [queue_object("team", reclaimMinRuntime="5 min")], False, "write a duration"),
    ],
)
def test_mistake_in_the_files_is_named_and_a_rejection_survives_it_and_a_restart(
    host, name, documents, is_error, message
):
    host.save(TEAM)
    host.start()
    host.put("big", "team", 5)
    host.kill()
    host.save(*documents)
    (target := host.file.parent / name).parent.mkdir(exist_ok=True)
    host.file.rename(target)
    host.start()
    errors, warnings = host.config_check()
    assert message in "\n".join(errors if is_error else warnings)
    assert (bool(errors), message in host.problems(), host.reasons()) == (is_error, True, {"big": "OverQueue"})
    shown = "\n".join(remark_lines(host.service.get_shard_view()))
    assert re.sub(r"^(metadata.name|spec.parentQueue): |correct the file", "", message) in shown


def test_json_objects_may_be_separated_like_yaml_documents(host):
    host.save(queue_object("team"), "---\n", queue_object("other"))
    host.start()
    assert (host.problems(), list(host.service.get_shard_view().shares)) == ("", ["other", "team"])


def test_missing_file_is_the_error_of_queries(tmp_path):
    host = FileHost(tmp_path, objects=[str(tmp_path / "teams.yaml")])
    host.start()
    message = f"{tmp_path}/teams.yaml: No such file or directory"
    assert host.config_check()[0] == [host.problems()] == [f"{message} (check the path and its permissions)"]
    with pytest.raises(NotInSyncError, match=message):
        QueueQueries(host.service).list_queues()
    host.kill()


def test_fields_of_a_newer_version_and_backups_are_no_problems(host):
    exported = queue_object("team", priorityPolicy="strict", scheduling={"quota": 1})
    exported["metadata"] |= {"uid": "1", "resourceVersion": "7", "managedFields": [{"manager": "kubectl"}]}
    exported["spec"]["resources"] |= {"storage": {"quota": 1}}
    exported["spec"]["resources"]["cpu"] |= {"limitPolicy": "hard", "quotas": []}
    host.save(exported | {"status": {"conditions": []}})
    for name in ("teams.yaml.bak", "teams.yaml~", "README.md", ".teams.yaml.swp"):
        (host.file.parent / name).write_text(TEAM)
    host.start()
    host.put("db", "team", 2)
    assert (host.problems(), host.config_check()[0], host.sizes()) == ("", [], {"db": 2})
    exported["spec"]["parentqueue"] = "top"
    host.edit(exported)
    assert "did you mean parentQueue?" in host.problems()
