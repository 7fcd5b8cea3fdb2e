"""Tests of reading a live cluster once, with accounts that have different permissions."""

from pathlib import Path

import pytest

from pinfold.parts.queues.accountant.cluster_listing import list_cluster_objects
from pinfold.support.kube.access import AccessError
from tests.parts.queues.accountant.api_server import kubeconfig
from tests.parts.queues.accountant.clusters import node, pod_group, queue
from tests.support.kube.servers import Answer, Asked, served

LISTS = {
    "queues": ("QueueList", [queue("a"), queue("b")]),
    "podgroups": ("PodGroupList", [pod_group("pg", "a")]),
    "priorityclasses": ("PriorityClassList", []),
    "nodes": ("NodeList", [node("n1")]),
    "pods": ("PodList", None),  # Go encodes an empty list as null
}


@pytest.mark.parametrize("forbidden", ["", "nodes", "schedulingshards", "queues"])
def test_reports_object_kinds_that_user_is_forbidden_to_list(tmp_path: Path, forbidden: str) -> None:
    def answer(asked: Asked, reply: Answer) -> None:
        kind = asked.path.rpartition("/")[2]
        if kind == forbidden:
            reply.json({"message": "no"}, 403)
        elif kind not in LISTS:
            reply.json({"message": "not found"}, 404)
        else:
            name, items = LISTS[kind]
            more = "next" if kind == "queues" and "continue" not in asked.query else ""
            if items and kind == "queues":
                items = items[:1] if more else items[1:]
            reply.json({"kind": name, "metadata": {"resourceVersion": "1", "continue": more}, "items": items})

    with served(answer) as part:
        file = kubeconfig(tmp_path / "config", part.url)
        if forbidden == "queues":
            with pytest.raises(AccessError, match="403"):
                list_cluster_objects(file)
            return
        found = list_cluster_objects(file)
        assert [each.name for each in found.queues] == ["a", "b"]
        assert [text.partition(":")[0] for text in found.gaps] == (["Node"] if forbidden == "nodes" else [])
        assert [text.partition(":")[0] for text in found.others] == (
            ["SchedulingShard"] if forbidden == "schedulingshards" else []
        )
