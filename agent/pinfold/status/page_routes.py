"""Serves the status page: `/`, `/live` for its live updates, and `/explain` for one pod.

The page is rendered once per change of the node's state.
"""

import secrets
import threading
from collections.abc import Callable, Mapping

from pinfold.enforcement.rules.interference import NodeInterference
from pinfold.status.display.cpu_owners import cpu_owners, pod_colours
from pinfold.status.display.page.status_page import HEADERS, PageContent, render_body, render_explanation, render_page
from pinfold.status.node_view import NodeSnapshots, NodeView, find_pod
from pinfold.support.display.html_text import Rendered
from pinfold.support.process.query_work import taking_turns
from pinfold.support.servers.routes import Request, Response, Route
from pinfold.topology.hardware import Topology

HTML = "text/html; charset=utf-8"
_EXPLAIN_TIMEOUT_SECONDS = 5.0


class StatusPage:
    """The status page of one node.

    name: the node's display name.
    machine, interference: called each time the page is rendered.
    queue_page: the URL of the queue page, if any.
    """

    def __init__(
        self,
        snapshots: NodeSnapshots,
        name: str,
        machine: Callable[[], Topology],
        interference: Callable[[], NodeInterference] = NodeInterference,
        queue_page: str = "",
    ) -> None:
        self._queue_page = queue_page
        self._snapshots = snapshots
        self._name = name
        self._machine = machine
        self._interference = interference
        # unique per process, so that an open page detects an agent restart
        self._process_id = secrets.token_hex(6)
        self._lock = threading.Lock()
        self._rendered = (0, Rendered(""))  # a version number and the rendered body
        self._inputs: tuple[int, NodeInterference] | None = None  # the inputs of the rendered body
        # run one explanation at a time, because each costs at least as much as a decision
        self._explaining = threading.Lock()

    def routes(self) -> Mapping[str, Route]:
        """Return the handler for each path."""
        return {"/": self._serve_page, "/live": self._serve_live_update, "/explain": self._serve_explanation}

    def _serve_page(self, request: Request) -> Response:
        number, body = self._get_cached_body()
        page = render_page(self._name, body, self._format_version_tag(number), self._queue_page)
        return Response(page, HTML, headers=HEADERS)

    def _serve_live_update(self, request: Request) -> Response:
        number, body = self._get_cached_body()
        if request.query.get("seen") == self._format_version_tag(number):
            return Response("", HTML, status=204)
        return Response(body, HTML, headers={**HEADERS, "X-Pinfold-Tag": self._format_version_tag(number)})

    def _serve_explanation(self, request: Request) -> Response:
        name = request.query.get("pod", "")
        view = self._snapshots.read()[1].with_preview
        pod = find_pod(view, name)
        if pod is None:
            text, status = "No admitted or rejected pod has this name.", 404
        elif not self._explaining.acquire(timeout=_EXPLAIN_TIMEOUT_SECONDS):
            text, status = "Too many concurrent explain requests; try again.", 503
        else:
            try:
                text, status = view.explain(pod).text, 200
            finally:
                self._explaining.release()
        return Response(render_explanation(self._name, name, text), HTML, status, HEADERS)

    def _format_version_tag(self, version: int) -> str:
        return f"{self._process_id}-{version}"

    def _get_cached_body(self) -> tuple[int, Rendered]:
        with taking_turns(self._lock):
            number, view = self._snapshots.read()
            if (inputs := (number, self._interference())) != self._inputs:
                body, self._inputs = _render_page_body(view.with_preview, self._machine(), inputs[1]), inputs
                if body != self._rendered[1]:
                    self._rendered = (self._rendered[0] + 1, body)
            return self._rendered


def _render_page_body(view: NodeView, machine: Topology, interference: NodeInterference) -> Rendered:
    owners = cpu_owners(view.state, view.managers, view.suspension)
    return render_body(
        PageContent(view.status(interference=interference), machine, owners, pod_colours(view.state), view.state.pods)
    )
