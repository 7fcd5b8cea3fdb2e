"""No mistake in the chart's values is silent: its schema, its notes or `pinfold doctor`, which the notes recommend, name it."""

import json
import re
from functools import cache

import pytest
from jsonschema import Draft7Validator

from release.chart import CHART
from tests.chart.helm import helm_with_cluster
from tests.mistakes import inputs
from tests.mistakes.changes import make_mistakes
from tests.mistakes.configurations import check_settings
from tests.mistakes.verdicts import Outcome, check_mistakes, why_silent

SCHEMA = Draft7Validator(json.loads((CHART / "values.schema.json").read_text()))
_PASSED_THROUGH = r"(\w+\.)?(\w*[rR]esources|tolerations|securityContext)\b"
IN_THE_NOTES = (
    rf"(?!config\.podResources\.group: value){_PASSED_THROUGH}[.[].*: (key|level|value unit)"
    r"|.*[rR]esources\..*(cpu: .*: [0-9]{3}M?|memory: .*: [0-9]+m)$"
    r"|poolLabel|pools\.\w+\.labelValues\[\]|(devicePlugin|requiredPlugin|migration|scheduler|accountant|cleanup)\.enabled: level"
    r"|.*: level in: \w*[rR]esources\."
)
# A schema cannot add up amounts. The agent's error must name these mistakes instead.
BEYOND_A_SCHEMA = r"make the memory limits of reservedMemory add up to"
EXCEPTIONS = {
    IN_THE_NOTES: "only Helm renders the templates, in the next test",
    r"config\.podResources\.group: value": "any number is a valid group, and only the node knows the names",
    rf"{_PASSED_THROUGH}\S*: value": "Kubernetes checks these values, or they are names that only it knows",
    r"(scheduler\.)?image\.repository: value": "the kubelet reports an image that it cannot pull",
    r"priorityClassName: value": "the DaemonSet's Events name a class that does not exist",
    r"nodeSelector\.": "any label is valid, and the notes begin with the command that sets it",
    r"monitoring\.dashboard\.labels\.|pools\.\w+: key": "any label or pool name is valid",
    r"(accountant|scheduler|cleanup)\.(config|image|nodeSelector|resources|tolerations|certManager\.enabled): level": (
        "it is a valid value there"
    ),
    r".*: level in: (labels|nodeSelector)\.": "it lands among labels, where any key is valid",
    r"config\..*\.port: value unit": "it is another valid port",
    r"config\.sources\.kubelet\.url: value": "the schema checks only the scheme; the agent exits, and says why",
    r"config\.kubeReserved\.cpu: value unquoted": "the templates turn this number into a string",
}


def list_cases():
    for values in filter(SCHEMA.is_valid, inputs.chart_values()):  # others have a placeholder
        yield from ((values, mistake) for mistake in make_mistakes(values))


def find_settings(values):
    """Return the part of the values that becomes a configuration file."""
    pool = next(iter(values.get("pools", {}).values()), {})
    return {**values.get("config", {}), **pool.get("config", {})}


def test_mistake_in_a_value_is_named(check, tmp_path):
    @cache
    def check_correct(text):
        return check_settings(tmp_path, json.loads(text), is_correct=True)

    def judge(values, mistake):
        if errors := list(SCHEMA.iter_errors(mistake.document)):
            # Helm words the error, and says what the schema expects. It cannot suggest a key.
            text = "\n".join(f"{error.json_path}: expected: {error.message}" for error in errors)
            return why_silent(mistake, Outcome(True, ""), Outcome(False, text))
        settings, mistaken_settings = find_settings(values), find_settings(mistake.document)
        if settings == mistaken_settings:
            return "the schema accepts it"
        mistaken = check_settings(tmp_path, mistaken_settings, is_correct=False)
        if mistaken.result[0] and not re.search(BEYOND_A_SCHEMA, mistaken.text):
            return f"the schema accepts it, but the agent does not start: {mistaken.text}"
        return why_silent(mistake, check_correct(json.dumps(settings)), mistaken)

    check(list_cases(), judge, EXCEPTIONS, sample_size=100)


def install(directory, values):
    labels = {"node.kubernetes.io/instance-type": "m7i.metal-48xl"}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a", "labels": labels}}
    done = helm_with_cluster(directory, [node], values, "install")
    return Outcome(values, done.stderr + done.stdout.partition("\nNOTES:\n")[2])


@pytest.mark.real
def test_mistake_that_the_schema_accepts_is_named_in_the_notes(request, tmp_path):
    correct = install(tmp_path, {})
    assert "Check the agents" in correct.text
    assert "Warning" not in correct.text
    cases = [
        (values, mistake)
        for values, mistake in list_cases()
        if re.match(IN_THE_NOTES, str(mistake))
        and SCHEMA.is_valid(mistake.document)
        and ("pools" in values or "poolLabel" not in values)  # without pools, the label has no effect
    ]
    one_for_each_place = {mistake.place: (values, mistake) for values, mistake in cases}.values()  # Helm is slow
    is_exhaustive = request.config.getoption("--exhaustive")
    check_mistakes(
        one_for_each_place,
        lambda values, mistake: why_silent(mistake, correct, install(tmp_path, mistake.document)),
        {},
        sample_size=0 if is_exhaustive else 6,
        tier="exhaustive" if is_exhaustive else "default",
    )


@pytest.mark.real
def test_values_without_effect_and_settings_that_stop_the_agents_are_named_in_the_notes(tmp_path):
    enforcement = {"nri": None, "unplaced": "wait"}
    config = {"memoryManagerPolicy": "Static", "enforcement": enforcement, "queues": {"failOpen": False}}
    values = {
        "priorityClassName": "high",
        "scheduler": {"namespacePolicy": True},
        "accountant": {"certManager": {"enabled": True}},
        "config": {**config, "kubeReserved": {"cpu": "500M", "memory": 128}},
    }
    warnings = install(tmp_path, values).text.partition("Warning: check these values:\n")[2].partition("\n\n")[0]
    assert [line.split()[0] for line in warnings.splitlines()] == [
        "priorityClassName",
        "scheduler.namespacePolicy",
        "accountant.certManager.enabled",
        "config.kubeReserved.cpu",
        "config.kubeReserved.memory",
        "config.queues",
        "config.memoryManagerPolicy:",
        "config.enforcement.unplaced:",
    ]


@pytest.mark.real
def test_pool_with_a_node_causes_no_warning(tmp_path):
    (values,) = (values for values in inputs.chart_values() if values.get("pools"))
    text = install(tmp_path, values).text
    assert ("daemonset/pinfold-pool-large" in text, "Warning" in text) == (True, False)
