"""Lists are used page by page, so that their memory does not grow with the number of objects."""

from collections.abc import Iterator

from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.list_watch import ListLimits, ListWatch
from pinfold.support.kube.objects import uid_of
from tests.support.kube.servers import Answer, Asked, pod, pod_list, served


def test_next_page_is_fetched_after_previous_is_consumed() -> None:
    asked_before: dict[str, int] = {}

    def answer(asked: Asked, to: Answer) -> None:
        if asked.watch:
            to.json({}, 410)
        else:
            more = int(asked.query.get("continue", "0")) + 1
            to.json(pod_list(pod(f"a{more}"), pod(f"b{more}"), version=7, more=str(more) if more < 3 else ""))

    with served(answer) as part:

        def replace(objects: Iterator[object]) -> None:
            asked_before.update((uid_of(each), len(part.asked)) for each in objects)

        bounds = ListLimits(page=2, page_bytes=1 << 20, pages=5)
        watch = ListWatch(
            HTTPClient(ConnectionSettings(part.url)),
            part.url,
            "/pods",
            "PodList",
            bounds,
            replace,
            lambda kind, obj: None,
            lambda: None,
        )
        watch.list_and_watch()
    assert asked_before == {"uid-a1": 1, "uid-b1": 1, "uid-a2": 2, "uid-b2": 2, "uid-a3": 3, "uid-b3": 3}
