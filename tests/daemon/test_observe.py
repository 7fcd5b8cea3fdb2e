"""What an observation contains, and when none is needed."""

from __future__ import annotations

from pathlib import Path

import pytest

from agent.bounded_calls import BoundedCalls
from agent.daemon.enforcement import Enforcement
from agent.daemon.observe import DeviceWatch, Observer, PodSources
from agent.kube.sources.manifests import Listing
from agent.node.cgroups.enforcer import ObserveOnly
from agent.node.cgroups.errors import CgroupError
from agent.policy.reconcile.observation import DesiredPod
from agent.serve.health import HealthChecks
from tests.nodes import named
from tests.pods import guaranteed
from tests.state_managers import started


class Unreadable(Enforcement):
    """Whose cgroups cannot be read."""

    def alive(self, uid: str) -> tuple[str, ...]:
        raise CgroupError(Path("pod") / uid, "cannot be read")


def test_failed_observation_is_retried(tmp_path: Path) -> None:
    with started(tmp_path) as state_manager:
        health_checks = HealthChecks()
        observer = Observer(
            state_manager,
            Unreadable(enforcer=ObserveOnly()),
            PodSources((), health_checks),
            DeviceWatch(state_manager),
            health_checks,
            lambda: 0.0,
            BoundedCalls(),
        )
        listing = Listing((DesiredPod(named("a", guaranteed("2")), fingerprint="one"),))
        for _ in range(2):
            decisions = state_manager.reconcile(observer.observe(listing))
            observer.end_iteration(decided=bool(decisions))
        assert observer.is_unchanged(listing)
        with pytest.raises(CgroupError):
            observer.observe(Listing())
        assert not observer.is_unchanged(listing)
