"""No mistake outside the metadata of a guide's manifest is silent in `pinfold explain`."""

import json
import re
from dataclasses import replace
from functools import cache

from pinfold.commands.explain.command import command as explain
from tests.harness.agents import TWO_SOCKETS
from tests.mistakes import inputs
from tests.mistakes.changes import make_mistakes
from tests.mistakes.verdicts import Outcome, run, why_silent

CONFIG = inputs.ROOT / "examples/pod-level/scope-pod.yaml"
EXCEPTIONS = {
    r"apiVersion: |spec\.selector|spec\.template\.metadata: level|.*\.command: value type": (
        "pinfold does not use it, and kubectl rejects it"
    ),
    r"spec\.volumes|.*\.volumeMounts": "pinfold does not use volumes",
    r".*\.restartPolicy: level": "a pod has that field too",
    r".*\.memory: value typo: [0-9]+[MG]$": "it is a valid amount of nearly the same size",
    r".*\.cpu: value typo: [0-9]+n$": "it is a valid fraction, which the output shows with the remedy for any fraction",
}


def test_mistake_in_a_pod_spec_is_named(check, tmp_path):
    @cache
    def explain_text(manifest):
        (tmp_path / "pod.json").write_text(manifest)
        status, text = run(explain, "--config", CONFIG, "--sysroot", TWO_SOCKETS, "pod.json")
        placements = re.findall(r"\w+, (?:admitted|rejected)|CPUs [-0-9,]+ \(.*\)", text)
        return Outcome((status, placements), text)

    def judge(manifest, mistake):
        correct, mistaken = explain_text(json.dumps(manifest)), explain_text(json.dumps(mistake.document))
        # The output shows only the CPUs, so any other amount or field counts as changed.
        is_harmless = re.match(r".*\.(name|image|command\[\]): value|.*\.cpu: value (un)?quoted", str(mistake))
        if mistaken.result[0] == 2:  # an error may name the field that is now missing
            mistake = replace(mistake, words=(*mistake.words, mistake.place.rpartition(".")[2]))
        return why_silent(mistake, correct, mistaken if is_harmless else Outcome(None, mistaken.text))

    cases = (
        (manifest, mistake)
        for manifest in inputs.workloads()
        for mistake in make_mistakes(manifest)
        if "metadata." not in mistake.place
    )
    check(cases, judge, EXCEPTIONS, sample_size=20)
