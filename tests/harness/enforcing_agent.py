"""A fixture for an agent that writes to a private subtree of the host's cgroups."""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.errors import AgentError
from tests.harness.agents import PATIENCE_SECONDS, Agent, running

ROOT = Path("/sys/fs/cgroup")


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    parent = PurePosixPath(f"pinfold-test-daemon-{os.getpid()}")
    try:
        hierarchy: Hierarchy = detect_hierarchy(ROOT)
        hierarchy.create(parent)
        hierarchy.inherit_parent_cpuset(parent)
    except AgentError as error:
        pytest.skip(f"cgroups cannot be written here: {error}")
    if len(os.sched_getaffinity(0)) < 2:
        pytest.skip("one CPU: nothing can be exclusive here")
    config = {
        "node": {"root": "/"},
        "enforcement": {"backend": "cgroup", "parent": str(parent), "periodSeconds": 0.2},
    }
    try:
        with running(tmp_path, **config) as agent:
            yield agent
    finally:
        end = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < end:
            for pid in hierarchy.list_pids(parent) if hierarchy.exists(parent) else ():
                os.kill(pid, signal.SIGKILL)
            try:
                hierarchy.remove(parent)
                break
            except AgentError:
                time.sleep(0.05)
