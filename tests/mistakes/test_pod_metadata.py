"""One mistake at a time in the labels and annotations of a pod: each gets a warning that names the right key and place."""

from __future__ import annotations

import json
import random
import re
import string
from pathlib import Path

import pytest

from agent.daemon.observe import PodSources
from agent.formats.pod_templates import decode_templates
from agent.kube.sources.listed_pods import PodCache
from agent.kube.sources.manifests import ManifestDirectory
from agent.kube.sources.source import PodSourceRunner
from agent.model.queue import QUEUE_LABEL
from agent.policy.admission.lint import lint_pod
from agent.policy.feature_gates import FeatureGates
from agent.policy.pods.known_keys import WRITTEN_KEYS, find_meant_key
from agent.serve.health import HealthChecks

ROOT = Path(__file__).resolve().parents[2]
PREFERENCES, PREEMPTIBILITY = "pinfold.dev/cpu-preferences", "kai.scheduler/preemptibility"
KEYS = {
    PREFERENCES: ("annotations", "whole-cores"),
    "pinfold.dev/unplaced": ("annotations", "share"),
    "pinfold.dev/tolerate-missing": ("annotations", "true"),
    "hide-hyperthreads.resource-policy.nri.io": ("annotations", "true"),
    "prefer-isolated-cpus.resource-policy.nri.io/container.main": ("annotations", "true"),
    "cpu-load-balancing.crio.io": ("annotations", "disable"),
    "pod-group-name": ("annotations", "train"),
    "gpu-fraction": ("annotations", "0.5"),
    "gpu-memory": ("annotations", "2000"),
    QUEUE_LABEL: ("labels", "prod"),
    PREEMPTIBILITY: ("labels", "preemptible"),
    "priorityClassName": ("labels", "build"),
}
OTHER = {"labels": "annotations", "annotations": "labels"}
PREFIXES = ("pinfold", "pinfold.dev", "pinfold.io", "kai.scheduler", "kai.io", "scheduler.kai", "runai")
# The agent rejects a pod with exclusive CPUs and such an annotation, and says why.
REJECTED = ("pinfold.dev/cpu-preference", "hide-hyperthreads.resource-policy.nri.io")


def misspell(key, rng, typos=8):
    """Yield the key in other letter cases, with other separators and prefixes, and with typing errors."""
    prefix, _, name = key.rpartition("/") if "/container." not in key else ("", "", key)
    forms = {key.upper(), key.lower(), key.title(), key.replace("-", "_"), key.replace("-", ""), key.replace("-", ".")}
    forms |= {re.sub("-(.)", lambda match: match[1].upper(), key), f"{key}s", key[:-1]}
    if prefix:
        forms |= {key.replace("/", separator) for separator in ".-_"} | {key.replace(".", "-"), key.replace(".", "/")}
    if "." not in name:
        forms |= {f"{other}/{name}" for other in PREFIXES}
    for index in (rng.randrange(len(key.partition("/container.")[0]) - 1) for _ in range(typos)):
        before, letter, after, extra = key[:index], key[index], key[index + 1 :], rng.choice(string.ascii_lowercase)
        edits = ("", letter * 2, extra, letter + extra)
        forms.add(rng.choice([*(before + edit + after for edit in edits), before + after[0] + letter + after[1:]]))
    return sorted(form for form in forms - {key} if not form.startswith(("cpu-fraction", "cpu-memory")))


def pod(metadata=None, limits=None, **spec):
    resources = {"limits": {"cpu": "2", "memory": "1Gi", **(limits or {})}}
    spec = {"containers": [{"name": "main", "image": "app", "resources": resources}], **spec}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "web", "uid": "u", **(metadata or {})},
        "spec": spec,
    }


def workload(kind, template=None):
    """Return a workload, the path of its template, and the objects around that template."""
    template = {key: (template or pod())[key] for key in ("metadata", "spec")}
    job = {"spec": {"template": template}}
    version, spec, path = {
        "Deployment": ("apps/v1", job["spec"], "spec.template"),
        "CronJob": ("batch/v1", {"jobTemplate": job}, "spec.jobTemplate.spec.template"),
        "JobSet": (
            "jobset.x-k8s.io/v1alpha2",
            {"replicatedJobs": [{"template": job}]},
            "spec.replicatedJobs[0].template.spec.template",
        ),
    }[kind]
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": "web"}, "spec": spec}
    return document, path, [document] if kind == "Deployment" else [document, job]


def lint(document, queue_label=QUEUE_LABEL):
    (template,) = decode_templates(json.dumps(document).encode(), "web.yaml", queue_label=queue_label).templates
    return [*template.desired.findings, *template.prefix_finding_paths(lint_pod(template.desired.pod, FeatureGates()))]


def advice(document, **options):
    return " ".join(finding.advice for finding in lint(document, **options) if finding.severity == "warning")


class KubernetesNode:
    """The pod sources of an agent, which list the same pods."""

    def __init__(self, queue_label=QUEUE_LABEL):
        self.caches = [PodCache(name, queue_label=queue_label) for name in ("kubelet", "apiserver")]
        self.sources = [PodSourceRunner(cache.source, lambda: 0.0, lambda: None) for cache in self.caches]

    def problems(self, *pods):
        for cache, source in zip(self.caches, self.sources, strict=True):
            cache.replace(pods)
            source.publish(cache.build_source_view(1.0))
        return PodSources(self.sources, HealthChecks()).problems()


@pytest.mark.parametrize("key", KEYS)
def test_misspelt_key_or_label_for_annotation_is_named_by_lint_and_by_a_running_agent(key):
    place, value = KEYS[key]
    node, right = KubernetesNode(), pod({place: {key: value}})
    mistakes = [(place, form) for form in misspell(key, random.Random(key))] + [(OTHER[place], key)]
    for where, form in mistakes:
        document = pod({where: {form: value}})
        if where == "annotations" and form.startswith(REJECTED):
            assert [finding.severity for finding in lint(document)] == ["error"], form
            continue
        expected = re.compile(
            rf"{re.escape(key.partition('/container.')[0])}\S* (in|to) metadata\.{place}|/container.main"
        )
        (finding,) = lint(document) or [form]
        assert (finding.severity, finding.path) == ("warning", f"metadata.{where}[{form}]")
        assert expected.search(finding.advice), form
        assert node.problems(document) == (f"pod default/web: {finding.path}: {finding.message} ({finding.advice})",)
    assert (lint(right), node.problems(right)) == ([], ())


@pytest.mark.parametrize("kind", ["Deployment", "CronJob", "JobSet"])
def test_key_outside_the_template_is_named_with_the_place_in_the_template(kind):
    rng = random.Random(kind)
    for key, (place, value) in KEYS.items():
        for level in range(len(workload(kind)[2])):
            for parent, field in (
                ("metadata", place),
                ("metadata", OTHER[place]),
                ("metadata", place[:-1]),
                ("spec", place),
            ):
                document, path, levels = workload(kind, pod(schedulerName="pinfold"))
                form = key if field == place else rng.choice(misspell(key, rng, typos=0))
                levels[level].setdefault(parent, {})[field] = {form: value}
                assert re.search(rf" (in|to) {re.escape(path)}\.metadata\.{place}$", advice(document)), (
                    form,
                    parent,
                    field,
                )


@pytest.mark.parametrize("key", [PREFERENCES, QUEUE_LABEL, PREEMPTIBILITY, "pod-group-name"])
def test_key_in_another_field_of_the_pod_is_named(key):
    place, value = KEYS[key]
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
    for form in (*misspell(value, random.Random(value), typos=4), value.replace("ible", "able"), "true", ""):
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


def test_every_key_of_the_chart_and_the_agent_is_known():
    of_nodes = {"admission", "allocations", "allocation-details", "heartbeat", "v1", "v1alpha1"}  # and API versions
    files = [*(ROOT / "agent").rglob("*.py"), *(ROOT / "charts/pinfold/templates").rglob("*.*")]
    names = {name for path in files for name in re.findall(r"pinfold\.dev/([a-z0-9-]+)", path.read_text())}
    for key in {f"pinfold.dev/{name}" for name in names - of_nodes} - WRITTEN_KEYS:
        assert getattr(find_meant_key(key), "key", None) == key, "add it to agent/policy/pods/known_keys.py"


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
