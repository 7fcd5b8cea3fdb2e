"""The agents of a fleet in one process, each with its own token.

Arguments: the number of nodes, the accountant's URL, and its CA.

It sends every node's full report and prints a line. Then it sends heartbeats and, for each line of input, prints the
number of accepted heartbeats and their interval.
"""

import itertools
import json
import resource
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from benchmarks.queues.fleet.objects import Fleet
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient

BEAT_SECONDS = 20.0
_THREADS = 32


def main(nodes: str, url: str, ca: str) -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    fleet, accepted = Fleet(int(nodes)), list[int]()

    def connect(number: int) -> HTTPClient:
        token = f"agent/n{number}/pinfold-queues"
        return HTTPClient(ConnectionSettings(url, Path(ca), token=token, timeout_seconds=60))

    servers = [connect(number) for number in range(fleet.nodes)]

    def send(number: int, *, full: bool) -> float:
        """Send a report or heartbeat, and return the heartbeat interval."""
        body = json.dumps(fleet.report(number, full=full)).encode()
        response = servers[number].send("POST", "/v1/reports", body, "application/json", limit=1024)
        return max(BEAT_SECONDS, float(json.loads(response).get("beatSeconds", 0)))

    def beat(first: int) -> None:
        began = time.monotonic()
        for turn in itertools.count():
            for number in range(first, fleet.nodes, _THREADS):
                time.sleep(max(0.0, began + (turn + number / fleet.nodes) * interval - time.monotonic()))
                with suppress(AccessError):
                    send(number, full=False)
                    accepted.append(number)

    with ThreadPoolExecutor(4) as threads:
        interval = max(threads.map(lambda number: send(number, full=True), range(fleet.nodes)))
    print("reported", flush=True)
    for first in range(min(_THREADS, fleet.nodes)):
        threading.Thread(target=beat, args=(first,), daemon=True).start()
    for _ in sys.stdin:
        print(len(accepted), interval, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
