"""A mistake in the text of a manifest, which no parsed document has, changes nothing or is a problem of its pod."""

import re

import pytest

from pinfold.model.problems import UNKNOWN_POD, select_for_pods
from pinfold.pods.sources.manifests import ManifestDirectory

FLOW = """\
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels: {kai.scheduler/queue: research, kai.scheduler/preemptibility: preemptible}
  annotations: {pod-group-name: train, pinfold.dev/cpu-preferences: "one-l3-cache,one-thread-per-core"}
spec:
  containers:
    - {name: main, resources: {limits: {cpu: "2", memory: 1Gi}}}
"""
BLOCK = """\
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels:
    kai.scheduler/queue: research
    kai.scheduler/preemptibility: preemptible
  annotations:
    pod-group-name: train
    pinfold.dev/cpu-preferences: "one-l3-cache,one-thread-per-core"
spec:
  containers:
    - name: main
      resources:
        limits:
          cpu: "2"
          memory: 1Gi
"""
MISTAKES = {
    "no space": (r": ", ":"),
    "equals": (r": ", "="),
    "no colon": (r":(?=\s)", ""),
    "two colons": (r":(?=\s)", "::"),
    "unset variable": (r'(?<=: )(\w+|".*?")', ""),
    "unset variable in quotes": (r"research|train", '""'),
    "no quotes": (r'"(.*?)"', r"\1"),
    "no comma": (r", ", " "),
    "semicolon": (r", ", "; "),
    "no brace": (r"[{}]", ""),
    "less indented": (r"(?m)^  ", ""),
    "more indented": (r"(?m)^(?=.)", "  "),
    "tab": (r"(?m)^ +", "\t"),
    "list item": (r"(?m)^( +)(?=\w)", r"\1- "),
}


@pytest.mark.parametrize("text", [FLOW, BLOCK], ids=["flow", "block"])
def test_no_mistake_in_the_text_is_silent(text, tmp_path):
    def read(text):
        (tmp_path / "web.yaml").write_text(text)
        listing = ManifestDirectory(tmp_path).list_pods()
        problems = select_for_pods((*listing.problems, *listing.notes), ["default/web", UNKNOWN_POD])
        return [desired.pod for desired in listing.pods], problems

    correct, problems = read(text)
    assert (len(correct), problems) == (1, [])
    silent = []
    for name, (pattern, replacement) in MISTAKES.items():
        for match in re.finditer(pattern, text):
            wrong = text[: match.start()] + match.expand(replacement) + text[match.end() :]
            pods, problems = read(wrong)
            if pods != correct and not problems:
                silent.append(f"{name}: {wrong.splitlines()[text.count(chr(10), 0, match.start())]}")
    assert not silent, "\n".join(silent)
