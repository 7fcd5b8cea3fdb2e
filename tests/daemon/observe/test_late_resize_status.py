"""The kubelet applies a resize before its own pod list shows that, because its status takes the way through the API server."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from pinfold.daemon.observe.observer import PodSources
from pinfold.model.state import ResizeState
from pinfold.pods.sources import source
from pinfold.pods.sources.kubelet import KubeletSource
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.health import HealthChecks
from tests.harness.waiting import wait_for_value
from tests.support.kube.servers import pod, pod_list, served

NO_PERIODIC_POLL = 3600


def sized(desired: str, allocated: str, actual: str, *conditions):
    amounts = {"cpu": actual, "memory": "64Mi"}
    container = {
        "name": "main",
        "state": {"running": {}},
        "allocatedResources": {"cpu": allocated, "memory": "64Mi"},
        "resources": {"requests": amounts, "limits": amounts},
    }
    status = {"qosClass": "Guaranteed", "containerStatuses": [container], "conditions": list(conditions)}
    return pod("db", cpu=desired, status=status)


SMALL, LARGE = sized("500m", "500m", "500m"), sized("1", "1", "1")
PENDING, IN_PROGRESS = sized("1", "500m", "500m"), sized("1", "1", "500m")
DEFERRED = sized("1", "500m", "500m", {"type": "PodResizePending", "status": "True", "reason": "Deferred"})


def as_in_the_kubelet(listed):
    annotations = {"kubernetes.io/config.source": "api", "kubernetes.io/config.seen": "2026-01-01T00:00:00Z"}
    return {**listed, "metadata": {**listed["metadata"], "annotations": annotations}}


class Sources:
    """A real kubelet source that is polled only on demand, and a watch that the test feeds."""

    def __init__(self, url: str, *, has_watch: bool) -> None:
        self._watched = PodCache("apiserver")
        self.kubelet = KubeletSource(ConnectionSettings(url), NO_PERIODIC_POLL).feed
        self._watch = source.PodSourceRunner("apiserver", lambda: NO_PERIODIC_POLL, lambda: None)
        self.merged = PodSources([self.kubelet, self._watch] if has_watch else [self.kubelet], HealthChecks())

    def deliver(self, listed) -> None:
        self._watched.put(listed)
        self._watch.publish(self._watched.build_source_view(1.0))
        self.merged.poll()

    def read_states(self) -> list[ResizeState]:
        return [each.resize.state for each in self.merged.poll().wanted]

    def poll_once(self) -> float:
        """Do the next step of the source's thread, and return its pause."""
        return self.kubelet._read_source()


@contextmanager
def sources_of(*versions, has_watch=True) -> Iterator[Sources]:
    """The kubelet lists these versions of the pod in turn, and repeats the last. The first has been read."""
    left = list(map(as_in_the_kubelet, versions))
    with served(lambda asked, to: to.json(pod_list(left.pop(0) if len(left) > 1 else left[0]))) as server:
        sources = Sources(server.url, has_watch=has_watch)
        sources.poll_once()
        yield sources


@contextmanager
def polling(sources: Sources) -> Iterator[None]:
    sources.kubelet.start(lambda: None)
    try:
        yield
    finally:
        sources.kubelet.stop()


@pytest.fixture(autouse=True)
def _no_deadline(monkeypatch) -> None:
    monkeypatch.setattr(source, "_EXPECT_SECONDS", 3600)


@pytest.mark.parametrize(
    ("old", "new", "state"),
    [
        (SMALL, PENDING, ResizeState.PENDING),
        (PENDING, IN_PROGRESS, ResizeState.IN_PROGRESS),
        (IN_PROGRESS, LARGE, ResizeState.NONE),
    ],
    ids=["requested", "accepted", "applied"],
)
def test_kubelet_is_polled_until_it_lists_what_the_watch_shows(old, new, state) -> None:
    with sources_of(old, old, old, old, new) as sources:
        sources.deliver(new)
        with polling(sources):
            wait_for_value(sources.read_states, [state])


@pytest.mark.parametrize("old", [PENDING, DEFERRED], ids=["pending", "deferred"])
def test_without_a_watch_the_kubelet_is_polled_until_it_lists_the_runtimes_update(old) -> None:
    with sources_of(SMALL, old, old, old, IN_PROGRESS, has_watch=False) as sources:
        sources.merged.follow_resize("uid-db", old is DEFERRED)
        with polling(sources):
            wait_for_value(sources.read_states, [ResizeState.IN_PROGRESS])


def test_polling_returns_to_its_period_once_the_resize_is_listed() -> None:
    with sources_of(PENDING, PENDING, IN_PROGRESS) as sources:
        sources.deliver(IN_PROGRESS)
        sources.merged.follow_resize("uid-db", True)
        assert [sources.poll_once() == NO_PERIODIC_POLL for _ in range(3)] == [False, True, True]


@pytest.mark.parametrize(("poll_seconds", "pause_seconds"), [(0.0, 0.05), (0.5, 0.5)])
def test_slow_kubelet_gets_as_much_rest_as_a_poll_takes(monkeypatch, poll_seconds, pause_seconds) -> None:
    clock = SimpleNamespace(now=0.0)

    def poll() -> float:
        clock.now += poll_seconds
        return NO_PERIODIC_POLL

    monkeypatch.setattr(source, "time", SimpleNamespace(monotonic=lambda: clock.now))
    kubelet = source.PodSourceRunner("kubelet", poll, lambda: None)
    kubelet.refresh_until(lambda: False)
    assert kubelet._read_source() == pause_seconds


def test_polling_returns_to_its_period_if_the_resize_is_never_listed(monkeypatch) -> None:
    monkeypatch.setattr(source, "_EXPECT_SECONDS", 0)
    with sources_of(PENDING) as sources:
        sources.deliver(IN_PROGRESS)
        assert sources.poll_once() == NO_PERIODIC_POLL


@pytest.mark.parametrize("listed", [SMALL, DEFERRED, IN_PROGRESS], ids=["none", "deferred", "in progress"])
def test_neither_an_unchanged_resize_nor_an_unlisted_pod_is_polled_again(listed) -> None:
    with sources_of(listed) as sources:
        sources.deliver(listed)
        sources.merged.follow_resize("uid-db", False)  # the agent's own updates of a spec do this
        sources.deliver(pod("other", cpu="1"))
        sources.merged.follow_resize("uid-gone", True)
        assert sources.poll_once() == NO_PERIODIC_POLL
