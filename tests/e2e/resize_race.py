"""Runs on the node, and keeps resizing all pods of a namespace between 1 and 3 cores until a stop file exists.

Usage: resize_race.py NAMESPACE FILE

It creates FILE.started whenever a resize is rejected for exceeding the limit. On exit it prints JSON with the peak number of
requested cores, computed from the API server's watch events, and the outcomes of the requests.
"""

import json
import os
import random
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import sleep

from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.kubeconfig import read_kubeconfig

ACCESS = read_kubeconfig(Path(os.environ["KUBECONFIG"]))
PODS, STOP = f"/api/v1/namespaces/{sys.argv[1]}/pods", Path(sys.argv[2])
LIMIT = 1 << 24
outcomes = []


def cores(pod):
    return int(pod["spec"]["containers"][0]["resources"]["requests"]["cpu"])


def patch(server, path, body):
    server.send(
        "PATCH", f"{PODS}/{path}", json.dumps(body).encode(), "application/strategic-merge-patch+json", limit=LIMIT
    )


def resize(server, name, size):
    container = {"name": "main", "resources": {"requests": {"cpu": str(size)}}}
    try:
        patch(server, f"{name}/resize", {"spec": {"containers": [container]}})
        outcome = "admitted"
    except StatusError as error:
        known = ("exceeds limit", "try again", "failed calling webhook")
        outcome = next((each for each in known if each in str(error)), str(error))
    outcomes.append(f"{'growth' if size > 1 else 'shrink'}: {outcome}")
    if outcome == "exceeds limit":
        Path(f"{STOP}.started").touch()
    return outcome == "admitted"


def race(name):
    server, chance, grown = HTTPClient(ACCESS), random.Random(name), False
    patch(server, f"{name}/status", {"status": {"phase": "Running"}})
    barrier.wait()
    while grown or not STOP.exists():
        sleep(chance.uniform(1, 3) * (2 if grown else 1))
        grown ^= resize(server, name, 1 if grown else 3)


def peak(listed, until):
    sizes = {each["metadata"]["name"]: cores(each) for each in listed["items"]}
    most, query = sum(sizes.values()), {"watch": "1", "resourceVersion": listed["metadata"]["resourceVersion"]}
    for line in HTTPClient(ACCESS).stream_lines(
        PODS, query, limit=LIMIT, idle_timeout_seconds=120, on_open=lambda: None
    ):
        pod = json.loads(line)["object"]
        sizes[pod["metadata"]["name"]] = cores(pod)
        most = max(most, sum(sizes.values()))
        if pod["metadata"].get("labels", {}).get("race") == until:
            return most
    raise SystemExit("the watch ended early")


listed = json.loads(HTTPClient(ACCESS).get(PODS, limit=LIMIT))
names = [each["metadata"]["name"] for each in listed["items"]]
barrier = threading.Barrier(
    len(names), lambda: sleep(1)
)  # the accountant sees all pods running before the first one grows
with ThreadPoolExecutor(len(names) + 1) as threads:
    watching = threads.submit(peak, listed, STOP.name)
    list(threads.map(race, names))
    patch(HTTPClient(ACCESS), names[0], {"metadata": {"labels": {"race": STOP.name}}})
    print(json.dumps({"peak": watching.result(), "outcomes": Counter(outcomes)}))
