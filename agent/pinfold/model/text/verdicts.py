"""Fits a rejection's message behind a label, such as "default/db resize infeasible".

The stored message is a whole sentence, because the APIs return it alone. It may come from an earlier release.
"""

import re

from pinfold.model.text.kubelet_texts import write_sentences
from pinfold.model.text.plurals import replace_cores_with_cpus

_VERDICT = re.compile(r"^(?:(?:resize|admission) rejected: pod \S+ (?:\((PodGroup \S+)\))?|Resize is infeasible: )")


def strip_verdict(message: str) -> str:
    """Return a message without pinfold's verdict and the pod's name at its start. The kubelet's texts are unchanged."""
    return _VERDICT.sub(r"\1", message)


def format_cause(message: str) -> str:
    """Return a message for a reader who has just seen the pod's name and the verdict."""
    return replace_cores_with_cpus(write_sentences(strip_verdict(message)))
