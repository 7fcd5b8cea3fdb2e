"""Checks the output in docs/guides/guarantees.md, which needs a real kernel."""

from tests.docs.pages import fenced
from tests.systemd.document import guide_path


def test_page_shows_the_status_of_the_kubernetes_guide() -> None:
    (shown,) = fenced(guide_path("guarantees.md"), "text")
    assert shown in fenced(guide_path("kubernetes.md"), "text")
