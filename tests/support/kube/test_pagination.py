"""A list whose `continue` token repeats is refused by both readers of lists."""

import pytest

from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.list_watch import ListLimits, ListWatch
from pinfold.support.kube.paged_list import list_items
from tests.support.kube.servers import Answer, Asked, pod, pod_list, served


def list_once(server: HTTPClient) -> None:
    list(list_items(server, "/pods", {}))


def list_and_watch(server: HTTPClient) -> None:
    limits = ListLimits(page=1, page_bytes=1 << 20, pages=100_000)
    ListWatch(server, "/pods", "/pods", "PodList", limits, list, print, print).list_and_watch()


@pytest.mark.parametrize("read", [list_once, list_and_watch])
@pytest.mark.parametrize("tokens", ["aa", "abca", "abcb"])
def test_list_is_refused_at_the_first_repeated_token(read, tokens: str) -> None:
    remaining = iter(tokens)

    def answer(asked: Asked, to: Answer) -> None:
        to.json(pod_list(pod("a"), version=7, more=next(remaining, "")))

    with served(answer) as part, pytest.raises(AccessError, match=r"^/pods: .* repeats a continue token") as raised:
        read(HTTPClient(ConnectionSettings(part.url)))
    assert len(part.asked) == len(tokens)
    assert "proxy" in raised.value.hint
