import subprocess
import sys

PROGRAM = """
import gc
from agent.commands.long_lived import GarbageCollectionPolicy

collector, most = GarbageCollectionPolicy(), 0
for _ in range(40):
    cycles = [[] for _ in range(50_000)]
    for each in cycles:
        each.append(each)
    collector.collect(0)
    most = max(most, gc.get_freeze_count())
print(most)
"""


def test_frozen_reference_cycles_are_eventually_garbage_collected():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=120)
    assert 50_000 < int(done.stdout) < 700_000
