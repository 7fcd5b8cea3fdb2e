"""A guest step that watches the containers while systemd rewrites their cgroups.

Until its first reload, systemd knows no cpuset of a container's scope, and writes an empty one. Linux accepts that since 7.0.
"""

import re
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.node_vm.guest import TIMEOUT_SECONDS
from tests.node_vm.inside_kubelet import run, running, running_when
from tests.node_vm.inside_twin import resize_memory

SAMPLE_SECONDS = 0.02


def measure_gaps(event: Callable[[], None]) -> dict[str, float]:
    """Return the seconds for which each container had other CPUs or memory nodes than before the event."""
    before = running()
    gaps: Counter[str] = Counter()
    moved: list[str] = []
    with ThreadPoolExecutor() as pool:
        result = pool.submit(event)
        while not result.done() or (moved and gaps.total() < TIMEOUT_SECONDS):
            began = time.monotonic()
            time.sleep(SAMPLE_SECONDS)
            moved = []
            for name, container in before.items():
                cpus, mems = re.findall(r"_allowed_list:\t(.*)", Path(f"/proc/{container['pid']}/status").read_text())
                if (cpus, mems) != (container["cpus"], container["mems"]):
                    moved.append(f"{name}: CPUs {cpus}, NUMA nodes {mems}")
            gaps.update(dict.fromkeys(moved, time.monotonic() - began))
        result.result()
    running_when(lambda now: now == before, "the earlier quotas")
    return gaps


def rewrites() -> Any:
    """Resize one of the two pinned pods, so that the other still relies on its drop-ins at the reload."""
    return {
        "resize": measure_gaps(lambda: resize_memory("cache")),
        "daemon-reload": measure_gaps(lambda: run("systemctl", "daemon-reload")),
    }
