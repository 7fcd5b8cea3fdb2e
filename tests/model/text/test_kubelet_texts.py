"""People get a sentence for each of the kubelet's texts."""

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.text.kubelet_texts import write_sentences
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.memorymanager.hugepages import HugepagesInUse, MissingHugepages
from pinfold.policies.node_fit import OutOfResource
from pinfold.policies.rejection import EmptyPodSharedPoolError, SMTAlignmentError
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        (OutOfResource("cpu", 1000, 9500, 10000), "needs 1 CPU, but other pods request 9.5 of 10"),
        (OutOfResource("memory", 9 * GIB, 0, 8 * GIB), "needs 9 GiB of memory, but the node has 8 GiB for pods"),
        (OutOfResource("example.com/gpu", 2, 3, 4), "needs 2 example.com/gpu, but other pods request 3 of 4"),
        (OutOfResource("pods", 1, 3, 3), "the node has reached its limit of 3 pods"),
        (
            "Node didn't have enough capacity: cpu, requested: 2000, capacity: 0",
            "needs 2 CPUs, but the node has 0 for pods",
        ),
        (
            "not enough cpus available to satisfy request: requested=3, available=1; lacks 2 CPUs",
            "too few CPUs are free; lacks 2 CPUs",
        ),
        (SMTAlignmentError.not_multiple(3, 2), "needs whole cores of 2 CPUs each, but requests 3"),
        (SMTAlignmentError.not_enough(4, 6, 2), "needs 6 exclusive CPUs; 4 are free in cores without a reserved CPU"),
        (f"{SMTAlignmentError.not_enough(4, 6, 2)}; lacks 2 CPUs", "too few whole cores are free; lacks 2 CPUs"),
        (
            SMTAlignmentError.uneven(CPUSet.parse("4"), 3),
            "whole cores do not add up to a request of 3: CPUs 4 would share a core",
        ),
        (
            EmptyPodSharedPoolError.long_running("memory"),
            "the exclusive containers take all of the pod's memory, and leave none for its other containers",
        ),
        (
            EmptyPodSharedPoolError.init("cpu"),
            "the exclusive sidecars take all of the pod's cpu, and leave none for its init containers",
        ),
        (
            HugepagesInUse((MissingHugepages("hugepages-1Gi", 3, 2 * GIB, GIB),)),
            "needs 2 GiB of hugepages-1Gi, but the kernel has 1 GiB free on NUMA nodes 0, 1",
        ),
        ("a text of a newer kubelet", "a text of a newer kubelet"),
    ],
)
def test_text_becomes_a_sentence(text, sentence):
    assert write_sentences(str(text)) == sentence


@pytest.mark.parametrize(
    ("policy", "cpus", "memory", "sentence"),
    [
        ("none", "40", "1Gi", "needs 40 exclusive CPUs; 31 are free"),
        ("best-effort", "40", "1Gi", "needs 40 exclusive CPUs; 31 are free"),
        (
            "restricted",
            "40",
            "1Gi",
            "cannot be NUMA-aligned: needs 40 exclusive CPUs (free: 15 on NUMA 0, 16 on NUMA 1)",
        ),
        ("none", "1", "40Gi", "no usable set of NUMA nodes has enough free memory"),
        (
            "single-numa-node",
            "1",
            "9Gi",
            "cannot be NUMA-aligned: needs 9 GiB of memory (free: 7 GiB on NUMA 0, 8 GiB on NUMA 1)",
        ),
    ],
)
def test_sentence_of_a_rejection_has_the_whole_request(policy, cpus, memory, sentence):
    managers = node(regular(32, numa=2), memory_gib=8, topology_policy=policy, memory_policy="Static")
    result = admit(managers, fresh(managers), named("big", guaranteed(cpus, memory)))
    assert write_sentences(result.message) == sentence
