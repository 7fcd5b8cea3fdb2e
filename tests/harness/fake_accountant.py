"""A fake accountant on loopback, which receives an agent's reports."""

import json
import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from pinfold.parts.queues.accounting.node_report import ReportedPod, decode_report
from pinfold.parts.queues.accounting.sources import Stamp
from tests.harness.delays import delay


class Accountant:
    """A fake accountant with injectable faults: before a report is accepted, after it, and loss of all state."""

    def __init__(self) -> None:
        self.stamp: Stamp | None = None
        self.pods: dict[str, ReportedPod] = {}
        self.taken: list[str] = []
        self.whole = 0
        self.fault = ""
        self.more: dict[str, int] = {}  # in each response
        self.chance: random.Random | None = None

    def post(self, body: bytes) -> tuple[int, Any] | None:
        """Handle a report and return the response; None to close the connection without one."""
        fault = self.fault
        if self.chance is not None:
            fault = self.chance.choice(["", "", "before", "after", "error", "forget"])
        if fault == "before":
            return None
        if fault == "error":
            return 503, {"error": "full"}
        if fault == "forget":
            self.stamp, self.pods = None, {}
        answer = self._take(body)
        self.taken.append(answer)
        return None if fault == "after" else (200, {"taken": answer, **self.more})

    def _take(self, body: bytes) -> str:
        report = decode_report(body)
        if report.base is None:
            self.whole += 1
        if self.stamp is not None and report.stamp <= self.stamp:
            return "old"
        if report.base is None:
            self.pods = dict(report.pods)
        elif self.stamp is None or self.stamp < report.base:
            return "gap"
        else:
            merged = {**self.pods, **report.pods}
            self.pods = {uid: pod for uid, pod in merged.items() if uid not in report.gone}
        self.stamp = report.stamp
        return "applied"


@contextmanager
def listening(accountant: Accountant) -> Iterator[str]:
    """Serve the accountant on loopback and yield its address."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            delay()
            answer = accountant.post(self.rfile.read(int(self.headers["Content-Length"])))
            if answer is None:
                self.close_connection = True
                return
            data = json.dumps(answer[1]).encode()
            delay()
            self.send_response(answer[0])
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, format: str, *args: object) -> None:
            return

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
