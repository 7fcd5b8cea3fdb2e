"""Tests of rejections: the status reason, the kubelet's message, the hint and the rule."""

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.policies.rejection import (
    AllocationError,
    EmptyPodSharedPoolError,
    RejectionError,
    SMTAlignmentError,
    TopologyAffinityError,
)


@pytest.mark.parametrize(
    ("refusal", "reason", "message"),
    [
        (
            SMTAlignmentError.not_multiple(3, 2),
            "SMTAlignmentError",
            "SMT Alignment Error: requested 3 cpus not multiple cpus per core = 2",
        ),
        (
            SMTAlignmentError.not_enough(5, 6, 2),
            "SMTAlignmentError",
            (
                "SMT Alignment Error: not enough free physical CPUs: available physical CPUs = 5, requested CPUs = 6, "
                "CPUs per core = 2"
            ),
        ),
        (
            SMTAlignmentError.uneven(CPUSet.parse("4"), 3),
            "SMTAlignmentError",
            "SMT Alignment Error: requested 3 cpus cannot be made of whole cores, CPUs 4 would share a core",
        ),
        (
            EmptyPodSharedPoolError.long_running("cpu"),
            "EmptyPodSharedPoolError",
            "pod rejected, sum of exclusive container cpu requests equals pod budget, leaving no cpus for shared containers",
        ),
        (
            EmptyPodSharedPoolError.init("memory"),
            "EmptyPodSharedPoolError",
            "pod rejected, pod has shared init containers but no memory available for them",
        ),
        (
            AllocationError("too little", hint="ask for less", note=": of everything"),
            "UnexpectedAdmissionError",
            "Allocate failed due to too little, which is unexpected: of everything",
        ),
    ],
)
def test_rejection_has_kubelet_reason_and_message(refusal: RejectionError, reason: str, message: str) -> None:
    assert (refusal.reason, str(refusal)) == (reason, message)
    assert refusal.hint
    assert refusal.rule
    assert refusal.exit_status == 1


def test_hint_suggests_valid_cpu_count() -> None:
    assert "such as 4" in SMTAlignmentError.not_multiple(3, 2).hint
    assert "at most 4 CPUs" in SMTAlignmentError.not_enough(5, 6, 2).hint


def test_explicit_rule_argument_overrides_default_rule_of_error_class() -> None:
    assert TopologyAffinityError("no", rule="because").rule == "because"
    assert AllocationError("no", rule="because").rule == "because"
    assert AllocationError("no").rule == AllocationError.rule
