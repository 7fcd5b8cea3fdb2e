"""No mistake outside the metadata of a guide's manifest is silent in `pinfold explain`."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import cache

from agent.commands.explain import command as explain
from tests.mistakes import inputs
from tests.mistakes.changes import make_mistakes
from tests.mistakes.verdicts import Outcome, check_mistakes, run, why_silent
from tests.support.agents import TWO_SOCKETS

CONFIG = inputs.ROOT / "examples/pod-level/scope-pod.yaml"
EXCEPTIONS = {
    r"apiVersion: (?!.*: v)|spec\.selector|spec\.template\.metadata: wrong": "pinfold does not use it, and kubectl rejects it",
    r"spec\.nodeSelector\.": "any label is valid, and the scheduler reports that no node has it",
    r".*\.restartPolicy: wrong level": "a pod has that field too",
    r".*\.memory: missing letter: [0-9]+[MG]$": "it is a valid amount of nearly the same size",
}


def test_mistake_in_a_pod_spec_is_named(request, tmp_path):
    @cache
    def explain_text(manifest):
        (tmp_path / "pod.json").write_text(manifest)
        status, text = run(explain, "--config", CONFIG, "--sysroot", TWO_SOCKETS, "pod.json")
        placements = re.findall(r"\w+, (?:admitted|rejected)|CPUs [-0-9,]+ \(.*\)", text)
        return Outcome((status, placements), text)

    def judge(manifest, mistake):
        correct, mistaken = explain_text(json.dumps(manifest)), explain_text(json.dumps(mistake.document))
        # The output shows only the CPUs, so any other amount or field counts as changed.
        is_free_text = re.search(r"\.(name|image|command\[\])$", mistake.place) and "key" not in mistake.kind
        is_same_amount = re.search(r"\.cpu$", mistake.place) and "quoted" in mistake.kind
        is_harmless = (is_free_text and mistake.kind != "wrong level") or is_same_amount
        if mistaken.result[0] == 2:  # an error may name the field that is now missing
            mistake = replace(mistake, words=(*mistake.words, mistake.place.rpartition(".")[2]))
        return why_silent(mistake, correct, mistaken if is_harmless else Outcome(None, mistaken.text))

    cases = (
        (manifest, mistake)
        for manifest in inputs.workloads()
        for mistake in make_mistakes(manifest, "pod")
        if "metadata." not in mistake.place
    )
    check_mistakes(request, cases, judge, EXCEPTIONS, sample_size=40)
