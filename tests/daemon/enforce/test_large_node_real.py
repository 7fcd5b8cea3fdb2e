"""What a start waits for, end to end, on a small instance of the node of the benchmark `large_node`.

The node has 14 Guaranteed pods with shared containers, so one systemd call for each would exceed the limit.
"""

from dataclasses import replace

import pytest

from benchmarks.harness.problems import CannotRunError
from benchmarks.large_node.journal import Activity
from benchmarks.large_node.namespaces import measure
from benchmarks.large_node.options import SMALL, Options, Phase, Variant

pytestmark = pytest.mark.real


def run(size, variant, phases, directory):
    try:  # with the longest wait, so that the counts do not depend on the machine's speed
        return measure(Options(size, variant, phases, wait_seconds=10), directory)
    except CannotRunError as reason:
        pytest.skip(str(reason))


def test_pods_start_alone_on_their_cpus_after_few_systemd_calls_and_one_scan(tmp_path):
    steps = run(SMALL, Variant.DEFAULT, (Phase.BURST, Phase.WAITING), tmp_path)
    assert [(start.is_on_own_cpus, start.neighbors) for step in steps for start in step.starts] == [(True, 0)] * 4
    (arrival,) = (step for step in steps if step.activity is Activity.ARRIVAL)
    assert arrival.starts[0].systemd_calls <= 8
    assert arrival.unit_scans <= 1
    assert [step.unit_scans for step in steps if step.activity is Activity.OTHER_EVENTS] == [0]


def test_only_the_irqs_that_must_move_are_read_before_a_start(tmp_path):
    steps = run(replace(SMALL, arrivals=3), Variant.HOST_ISOLATION, (Phase.ARRIVALS,), tmp_path)
    starts = [start for step in steps for start in step.starts]
    assert all(0 < start.irqs_to_move < SMALL.irqs for start in starts)
    # A periodic pass over all IRQs may coincide with a start.
    assert min(start.irqs_read - start.irqs_to_move for start in starts) == 0
