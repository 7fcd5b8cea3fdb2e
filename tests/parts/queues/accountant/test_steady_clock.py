"""Tests of the accountant's monotonic Unix clock."""

import subprocess
import sys
import time

import pytest

from pinfold.parts.queues.accountant.service import monotonic_unix_clock


@pytest.mark.parametrize("jump", [-3600.0, 3600.0])
def test_steady_clock_ignores_wall_clock_changes(jump: float) -> None:
    wall, elapsed = [1_000_000.0], [50.0]
    clock = monotonic_unix_clock(lambda: wall[0], lambda: elapsed[0])
    assert clock() == 1_000_000.0
    wall[0], elapsed[0] = wall[0] + jump, 57.0
    assert clock() == 1_000_007.0


def test_steady_clock_is_monotonic_unix_time() -> None:
    clock = monotonic_unix_clock()
    assert clock() == pytest.approx(time.time(), abs=60)
    seen = [clock() for _ in range(100)]
    assert seen == sorted(seen)


@pytest.mark.long
def test_boot_clock_works_on_a_python_that_lacks_its_name() -> None:
    program = (
        "import time; boot = vars(time).pop('CLOCK_BOOTTIME', 7); before = time.clock_gettime(boot)\n"
        "from pinfold.parts.queues.accountant import lease, service\n"
        "service.monotonic_unix_clock()(); print(before <= lease.seconds_since_boot() <= time.clock_gettime(boot))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"
