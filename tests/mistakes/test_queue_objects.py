"""A mistake in the queue objects changes nothing, or `config check` and `status` name the file, the field and the remedy."""

import re
from dataclasses import replace

import pytest
import yaml

from pinfold.parts.queues.accountant.queries import NotInSyncError, QueueQueries
from pinfold.parts.queues.display.text import remark_lines
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.teams.input_check import check_queue_input
from tests.mistakes import inputs
from tests.mistakes.changes import make_mistakes
from tests.mistakes.queue_host import FileHost, queue_object
from tests.mistakes.verdicts import Outcome, why_silent

EXCEPTIONS = {
    r".*\.(priority|parentQueue|overQuotaWeight|creationTimestamp|namespace): omitted|PodGroup .* spec\S*: omitted": (
        "the field is optional"
    ),
    r".*[ .](priority|value|minMember): value negative": "the value may be negative",
    r"PodGroup .* metadata\.\w+: value": "it is another PodGroup; a pod that needs the missing one is a problem",
    r"(PodGroup|PriorityClass) .* kind: value unknown name": "an export of a cluster has objects of other kinds too",
    r"PriorityClass .* metadata\.name: value": "KAI-Scheduler's own class of that name applies",
}


@pytest.fixture
def host(tmp_path):
    yield (host := FileHost(tmp_path, failOpen=True))  # so that a mistake could end a rejection
    host.kill()


def start_with_pods(host, documents):
    """Run a pod in each leaf queue, and have a pod of 40 CPUs rejected by its limit. Return the names of the leaves."""
    queues = {document["metadata"]["name"]: document["spec"] for document in documents if document["kind"] == "Queue"}
    leaves = [name for name in queues if all(spec.get("parentQueue") != name for spec in queues.values())]
    bounded = next(name for name in leaves if queues[name]["resources"]["cpu"]["limit"] > 0)
    host.save(*documents)
    host.start()
    for name in leaves:
        host.put(name, name, "100m", "preemptible")
    host.put("big", bounded, 40, "preemptible")
    assert (host.problems(), host.config_check(), host.reasons()) == ("", ([], []), {"big": "OverQueue"})
    return leaves


def decode(document):
    objects = decode_objects([document])
    return objects.queues, objects.pod_groups, objects.priority_classes


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("documents", inputs.queue_files(), ids=lambda documents: documents[0]["metadata"]["name"])
def test_mistake_in_a_field_is_named_and_changes_no_decision(check, host, documents):
    leaves = start_with_pods(host, documents)
    has_gpus = any(each["spec"]["resources"]["gpu"]["quota"] > 0 for each in documents if each["kind"] == "Queue")

    def judge(original, mistake):
        host.edit(*(mistake.document if document is original else document for document in documents))
        assert (list(host.sizes()), host.reasons()) == (leaves, {"big": "OverQueue"}), str(mistake)
        errors, warnings = check_queue_input(host.loaded.config)
        outputs = {"config check": "\n".join([*(f"{error} ({error.hint})" for error in errors), *warnings])}
        if has_gpus or not re.search(r"gpu\S*: omitted", str(mistake)):
            outputs["status"] = host.problems()
        for place, text in outputs.items():
            with_file = text if str(host.file.parent) in text else ""
            if why := why_silent(mistake, Outcome(decode(original), ""), Outcome(decode(mistake.document), with_file)):
                return f"{place}: {why}"
        return ""

    cases = []
    for document in documents:
        subject = f"{document['kind']} {document['metadata']['name']}"
        for mistake in make_mistakes(document, omissions=True):
            # The message may name the field that is now missing, or the field that refers to the old name.
            words = (*mistake.words, mistake.place.rpartition(".")[2])
            words += ("parentQueue",) if mistake.place == "metadata.name" else ()
            cases.append((document, replace(mistake, place=f"{subject} {mistake.place}", words=words)))
    check(cases, judge, select_exceptions(cases), sample_size=20)
    host.edit(*documents)
    assert host.problems() == ""


def select_exceptions(cases):
    """Return the exceptions for the fields that one file has."""
    names = [str(mistake) for _, mistake in cases]
    return {pattern: why for pattern, why in EXCEPTIONS.items() if any(re.match(pattern, name) for name in names)}


def test_mistake_in_the_queue_or_the_preemptibility_of_a_pod_is_named(check, host):
    host.save(queue_object("research"))
    host.start()

    def judge(_, mistake):
        labels = mistake.document
        host.put("db", labels["queue"], 1, labels["preemptibility"])
        return why_silent(mistake, Outcome(None, ""), Outcome(labels, host.problems()))

    mistakes = make_mistakes({"queue": "research", "preemptibility": "preemptible"})
    check([(None, mistake) for mistake in mistakes if mistake.kind.startswith("value")], judge, {}, sample_size=4)


TEAM = yaml.safe_dump(queue_object("team"), sort_keys=False)


def with_memory(limit: int) -> dict:
    document = queue_object("team")
    document["spec"]["resources"]["memory"]["limit"] = limit
    return document


@pytest.mark.long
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
