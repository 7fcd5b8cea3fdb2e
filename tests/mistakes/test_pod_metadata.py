"""No mistake in a label or an annotation is silent in `explain` or `status`, and the remedy has the right key and place."""

import copy
import re
from functools import partial

from pinfold.errors import AgentError
from tests.mistakes import inputs
from tests.mistakes.changes import Mistake, make_mistakes, misspell_label, seeded
from tests.mistakes.pods import PREEMPTIBILITY, KubernetesNode, advice, lint, pod, workload
from tests.mistakes.verdicts import Outcome, why_silent

# Only the reference shows these.
MORE_ENTRIES = (
    ("annotations", "pinfold.dev/tolerate-missing", "true"),
    ("annotations", "prefer-isolated-cpus.resource-policy.nri.io/container.main", "true"),
    ("annotations", "cpu-load-balancing.crio.io", "disable"),
    ("annotations", "pod-group-name", "train"),
    ("annotations", "gpu-fraction", "0.5"),
    ("annotations", "gpu-memory", "2000"),
    ("labels", "priorityClassName", "build"),
)
EXCEPTIONS = {
    r".*(/queue|\.pod-group-name|\.priorityClassName): value": "only the queue objects tell; test_queue_objects.py has these",
    r".*\.gpu-\w+: value (?!unquoted)": "only KAI-Scheduler allocates GPUs",
    r".*\.nri\.io\S*: value case": "this value has no case",
}


def list_entries():
    return [*inputs.pod_metadata(), *MORE_ENTRIES]


def test_mistake_in_a_label_or_an_annotation_is_named(check):
    node = KubernetesNode()

    def judge(entry, mistake):
        field, key, value = entry
        correct = pod({field: {key: value}})
        assert (lint(correct), node.problems(correct)) == ([], ())
        document = pod(mistake.document["metadata"])
        try:
            findings = lint(document)
        except AgentError as error:
            return why_silent(mistake, Outcome(correct, ""), Outcome(document, f"{error}\nhint: {error.hint}"))
        text = "\n".join(f"{finding.path}: {finding.message} ({finding.advice})" for finding in findings)
        if why := why_silent(mistake, Outcome(correct, ""), Outcome(document, text)):
            return f"explain: {why}"
        if findings[0].severity == "error" or mistake.kind.startswith("level"):
            return ""  # the pod is rejected with that reason, or the API server drops the field
        right_place = rf"{re.escape(key.partition('/container.')[0])}\S* (in|to) metadata\.{field}|/container.main"
        if not mistake.kind.startswith("value") and not re.search(right_place, findings[0].advice):
            return f"the advice is wrong: {text}"
        if key == PREEMPTIBILITY and mistake.kind.startswith("value"):
            return ""  # `status` shows it where there are queues, in test_queue_objects.py
        return "" if node.problems(document) == (f"pod default/web: {text}",) else "status does not show the warning"

    cases = []
    for field, key, value in list_entries():
        mistakes = make_mistakes({"metadata": {field: {key: value}}})
        cases += [((field, key, value), mistake) for mistake in mistakes if mistake.place == f"metadata.{field}.{key}"]
    check(cases, judge, EXCEPTIONS, sample_size=130)


def place_outside(kind, level, parent, field, entry):
    document, _, levels = workload(kind, pod(schedulerName="pinfold"))
    levels[level].setdefault(parent, {})[field] = copy.copy(entry)
    return document


def move_out_of_template(kind, field, key, value):
    """Yield the workload with a key on each object around its template. A key in another field is also misspelt."""
    rng = seeded(f"{kind} {key}")
    forms = [form for change, form in misspell_label(key, rng) if change != "typo"]
    other_field = "labels" if field == "annotations" else "annotations"
    for level in range(len(workload(kind)[2])):
        for parent, name in (("metadata", field), ("metadata", other_field), ("metadata", field[:-1]), ("spec", field)):
            form = key if name == field else rng.choice(forms)
            build = partial(place_outside, kind, level, parent, name, {form: value})
            yield Mistake(f"level {level} {parent}.{name}", f"{kind} {key}", (form,), build)


def test_key_outside_the_template_is_named_with_the_place_in_the_template(check):
    def judge(right_place, mistake):
        text = "\n".join(f"{finding.path} ({finding.advice})" for finding in lint(mistake.document))
        if not re.search(rf" (in|to) {re.escape(right_place)}$", advice(mistake.document)):
            return f"the advice is wrong: {text}"
        return why_silent(mistake, Outcome(None, ""), Outcome(mistake.document, text))

    cases = []
    for kind in ("Deployment", "CronJob", "JobSet"):
        for field, key, value in list_entries():
            right_place = f"{workload(kind)[1]}.metadata.{field}"
            cases += [(right_place, mistake) for mistake in move_out_of_template(kind, field, key, value)]
    check(cases, judge, {}, sample_size=50)
