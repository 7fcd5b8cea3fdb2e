import subprocess
import sys

import pytest

PROGRAM = """
import gc
import pytest
from pinfold.support.process.gc_freeze import GarbageCollectionPolicy

collector, most = GarbageCollectionPolicy(), 0
for _ in range(40):
    cycles = [[] for _ in range(50_000)]
    for each in cycles:
        each.append(each)
    collector.collect(0)
    most = max(most, gc.get_freeze_count())
print(most)
"""


@pytest.mark.long
def test_frozen_reference_cycles_are_eventually_garbage_collected():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=120)
    assert 50_000 < int(done.stdout) < 700_000


CONCURRENT_TUPLES = """
import sys, threading, time
from pinfold.support.process.gc_freeze import GarbageCollectionPolicy

def slow_items():
    for item in range(30):
        time.sleep(0)
        yield item

def build_tuples():
    for _ in range(20):
        tuple(slow_items())

sys.setswitchinterval(1e-6)
policy = GarbageCollectionPolicy()
policy.collect(0)
kept = [[] for _ in range(5000)]
thread = threading.Thread(target=build_tuples)
thread.start()
while thread.is_alive():
    policy.collect(0)
"""


def test_garbage_collection_is_safe_during_concurrent_tuple_construction() -> None:
    done = subprocess.run(
        [sys.executable, "-c", CONCURRENT_TUPLES], capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stderr == ""
