"""Warnings about the labels and annotations of pods. tests/mistakes generates mistakes in the keys."""

import json
import random
import re
from pathlib import Path

import pytest

import pinfold
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.sources.manifests import ManifestDirectory
from pinfold.policies.pods.known_keys import WRITTEN_KEYS, find_meant_key
from tests.compatibility.stored import FACT_ANNOTATIONS
from tests.docs.pages import ROOT
from tests.mistakes.changes import misspell
from tests.mistakes.pods import PREEMPTIBILITY, PREFERENCES, KubernetesNode, advice, lint, pod, workload


@pytest.mark.parametrize("key", [PREFERENCES, QUEUE_LABEL, PREEMPTIBILITY, "pod-group-name"])
def test_key_in_another_field_of_the_pod_is_named(key):
    place, value = ("labels", "preemptible") if key in (QUEUE_LABEL, PREEMPTIBILITY) else ("annotations", "whole-cores")
    entry = {key: value}
    documents = [pod(entry), pod(**entry), pod() | {place: entry}, pod(metadata=None) | entry]
    for field in (place, place[:-1], place.title()):
        documents += [pod(**{field: entry}), pod()]
        documents[-1]["spec"]["containers"][0][field] = entry
    documents += [pod({place[:-1]: entry}), pod({place.title(): entry})]
    for document in documents:
        assert f"move {key} to metadata.{place}" in advice(document), document


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        (pod({"labels": {"pinfold/enabled": "true"}}), "move pinfold/enabled to spec.nodeSelector"),
        (pod({"labels": {"pinfold/scheduler": "true"}}), "to the labels of the namespace"),
        (pod({"annotations": {"pinfold.dev/align-devices": "true"}}), "use pinfold/align-devices in the labels of the"),
        (pod({"annotations": {"pinfold.dev/exclusive-cpus": "2"}}), "to a container's resources.limits"),
        (pod({"annotations": {"pinfold.dev/whole-cores": "true"}}), f"the value of the annotation {PREFERENCES}"),
        (pod({"annotations": {"cpu-preferences": "whole-cores"}}), f"use {PREFERENCES} in"),
        (pod({"annotations": {"pinfold.dev/unplaced": "Share"}}), 'write "share" or "wait"'),
        (pod({"annotations": {"pinfold.dev/tolerate-missing": "yes"}}), 'write "true" or "false"'),
        (pod({"annotations": {"cpu-load-balancing.crio.io/mian": "disable"}}), "add one of /main"),
        (pod({"labels": {"schedulerName": "pinfold"}}), "move schedulerName to spec"),
        (pod({"labels": {"kai.scheduler/queue-name": "a"}}), f"use {QUEUE_LABEL} in"),
        (pod({"labels": {"queue": "a", PREEMPTIBILITY: "preemptible"}}), f"use {QUEUE_LABEL} in"),
        (pod(nodeSelector={"pinfold.dev/enabled": "true"}), "use pinfold/enabled in spec.nodeSelector"),
        (pod(nodeSelector={"pinfold/enabled": "True"}), 'write "true"'),
        (pod(nodeSelector={QUEUE_LABEL: "a"}), f"move {QUEUE_LABEL} to metadata.labels"),
        *((pod(schedulerName=name), "did you mean pinfold?") for name in ("Pinfold", "pinfodl", "pinfold-scheduler")),
        (pod(schedulerName="kai_scheduler"), "did you mean kai-scheduler?"),
        (
            workload("Deployment")[0] | {"spec": workload("Deployment")[0]["spec"] | {"schedulerName": "pinfold"}},
            "move it to spec.template.spec.schedulerName",
        ),
        *(
            (pod(limits={name: "2"}), "use pinfold.dev/exclusive-cpus in a container's resources.limits")
            for name in ("pinfold/exclusive-cpus", "pinfold.dev/exclusive-cpu", "pinfold.io/exclusive_cpus")
        ),
    ],
)
def test_mistake_in_a_value_or_in_a_key_of_another_place_is_named(document, expected):
    assert expected in advice(document)


@pytest.mark.parametrize("value", ["preemptible", "non-preemptible"])
def test_misspelt_preemptibility_is_named_on_a_pod_and_on_its_owner(value):
    forms = [form for _, form in misspell(value, random.Random(value))]
    for form in (*forms, value.replace("ible", "able"), "true", ""):
        owner = workload("Deployment", pod(schedulerName="kai-scheduler"))[0]
        owner["metadata"]["labels"] = labels = {PREEMPTIBILITY: form}
        for document in (pod({"labels": labels}), owner):
            (finding,) = lint(document)
            assert (finding.severity, finding.path) == ("warning", f"metadata.labels[{PREEMPTIBILITY}]")
            assert value in finding.message.partition("; write ")[2].split(), form


def test_configured_queue_label_replaces_the_default():
    node = KubernetesNode("example.com/team")
    for form in ("example.com/Team", "example.com/taem", QUEUE_LABEL):
        document = pod({"labels": {form: "a"}})
        assert advice(document, queue_label="example.com/team") == "use example.com/team in metadata.labels"
        assert len(node.problems(document)) == 1
    both = pod({"labels": {"example.com/team": "a", QUEUE_LABEL: "b"}})
    assert (lint(both, "example.com/team"), node.problems(both)) == ([], ())


def test_keys_of_other_programs_and_those_that_pinfold_writes_get_no_warning():
    others = """app queue pool enabled scheduler unit topology priority cpu-memory app.kubernetes.io/name pod-template-hash
    kueue.x-k8s.io/queue-name kueue.x-k8s.io/pod-group-name kueue.x-k8s.io/priority-class volcano.sh/queue-name
    volcano.sh/preemptable yunikorn.apache.org/queue scheduling.k8s.io/group-name scheduling.x-k8s.io/pod-group
    cloud.google.com/gke-preemptible nvidia.com/gpu.memory gpu-fraction-container-name kai.scheduler/segment-size
    kai.scheduler/numa-placement-observed kai.scheduler/segment-topology-required-placement irq-load-balancing.crio.io
    cpu-quota.crio.io prefer-shared-cpus.resource-policy.nri.io prefer-reserved-cpus.resource-policy.nri.io"""
    entries = dict.fromkeys((*others.split(), *WRITTEN_KEYS), "x")
    metadata = {"labels": entries, "annotations": entries}
    document = workload("Deployment", pod(metadata))[0]
    document["metadata"] |= metadata
    assert (advice(document), KubernetesNode().problems(pod(metadata))) == ("", ())


@pytest.mark.long(light=True)
def test_every_key_of_the_chart_and_the_agent_is_known():
    of_nodes = {"admission", "allocations", "allocation-details", "heartbeat", "v1", "v1alpha1"}  # and API versions
    files = [*Path(pinfold.__file__).parent.rglob("*.py"), *(ROOT / "charts/pinfold/templates").rglob("*.*")]
    names = {name for path in files for name in re.findall(r"(?<!state\.)pinfold\.dev/([a-z0-9-]+)", path.read_text())}
    for key in {f"pinfold.dev/{name}" for name in names - of_nodes} - WRITTEN_KEYS - {*FACT_ANNOTATIONS.values()}:
        assert getattr(find_meant_key(key), "key", None) == key, "add it to agent/pinfold/policies/pods/known_keys.py"


def test_key_that_also_has_an_effect_where_it_is_gets_no_warning():
    labels, annotations = {QUEUE_LABEL: "a", PREEMPTIBILITY: "preemptible"}, {PREFERENCES: "whole-cores"}
    for kind, template in (
        ("Deployment", pod({"labels": labels, "annotations": annotations})),  # as with a chart's common labels
        ("Deployment", pod({"annotations": annotations}, schedulerName="kai-scheduler")),
        ("JobSet", pod({"annotations": annotations})),  # its controller may choose KAI-Scheduler
    ):
        document = workload(kind, template)[0]
        document["metadata"] |= {"labels": labels, "annotations": annotations}
        document["spec"]["selector"] = {"matchLabels": labels}
        assert advice(document) == ""


def test_replicas_share_one_problem_which_ends_with_the_last_of_them():
    node, wrong = KubernetesNode(), {"labels": {PREFERENCES: "x" * 100_000}}
    pods = [pod({**wrong, "name": f"web-{number}", "uid": f"u{number}"}) for number in range(3)]
    (problem,) = node.problems(*pods)
    assert problem.startswith("pod default/web-0 and 2 other pods: ")
    assert (problem.kind, problem.pods) == ("podMetadata", ("default/web-0", "default/web-1", "default/web-2"))
    assert [each.pod.labels for each in node.sources[0].view().wanted] == [{}] * 3
    assert node.problems(pods[0] | {"status": {"phase": "Succeeded"}}) == ()


def test_problems_of_many_pods_are_bounded_and_escaped():
    def labelled(number):
        labels = {f"pinfold.dev/\x1b{number}-{index}": "" for index in range(10)}
        return pod({"name": f"web-{number}", "uid": f"u{number}", "labels": labels})

    problems = KubernetesNode().problems(*map(labelled, range(10)))
    assert (len(problems), problems[-1][:12], "\x1b" in "".join(problems)) == (21, "10 more keys", False)


def test_manifest_pod_is_listed_with_a_warning(tmp_path):
    (tmp_path / "web.json").write_text(json.dumps(pod({"labels": {"Team": "a", "queue": "mail"}})))
    listing = ManifestDirectory(tmp_path, queue_label="team").list_pods()
    (note,) = listing.notes
    assert ([each.pod.name for each in listing.pods], listing.problems) == (["web"], ())
    assert note.endswith("metadata.labels[Team]: pinfold does not read this key (use team in metadata.labels)")
