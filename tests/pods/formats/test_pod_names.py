"""Tests for resolving pod names on the command line."""

import pytest

from pinfold.pods.formats.pod_names import full_names, similar_pod


@pytest.mark.parametrize(
    ("name", "namespace", "expected"),
    [
        ("db", None, ("default/db",)),
        ("db", "team", ("team/db",)),
        ("team/db", None, ("team/db",)),
        ("pod/db", None, ("pod/db", "default/db")),  # a namespace may be called pod
        ("pod/db", "team", ("team/db",)),
        ("pods/team/db", None, ("team/db",)),
    ],
)
def test_pod_names_resolve_like_kubectl(name: str, namespace: str | None, expected: tuple[str, ...]) -> None:
    assert tuple(full_names(name, namespace)) == expected


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("default/bd", "did you mean default/db?"),
        ("default/wbe", "did you mean default/web?"),
        ("default/trainer", "did you mean team/trainer?"),
        ("team/web", "did you mean default/web?"),
        ("default/nosuch", ""),
        ("default/", ""),
    ],
)
def test_suggests_similar_name_for_typo(name: str, hint: str) -> None:
    """A shared namespace does not make two pod names similar."""
    assert similar_pod(name, ("default/db", "default/web", "team/trainer", "team/web-1")) == hint
