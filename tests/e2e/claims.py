"""A DRA driver for the test cluster's workers, and claims for its devices."""

import shlex
import sys
from collections.abc import Sequence
from itertools import cycle

from tests.e2e.api import API
from tests.e2e.cluster import Cluster
from tests.e2e.node import POLLING, TIMEOUT_SECONDS, Node
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

DRIVER = "accelerator.example.com"
VERSION = "resource.k8s.io/v1"
CLAIMS = f"/apis/{VERSION}/namespaces/default/resourceclaims"
DEVICES = (4, 4)  # by NUMA node
_ATTRIBUTES = ("resource.kubernetes.io/numaNode", "numaNode", "dra.net/numaNode")


def _object(kind: str, name: str, **spec):
    return {"apiVersion": VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def claim(name: str, count: int):
    requests = [{"name": "accelerator", "exactly": {"deviceClassName": DRIVER, "count": count}}]
    return _object("ResourceClaim", name, devices={"requests": requests})


def with_claim(manifest, **source):
    """Return the pod with a claim that its first container uses. By default, one device is claimed through a template."""
    spec = manifest["spec"]
    first, *others = spec["containers"]
    first = first | {"resources": first["resources"] | {"claims": [{"name": "own"}]}}
    entry = {"name": "own", **(source or {"resourceClaimTemplateName": "accelerators-1"})}
    return manifest | {"spec": spec | {"resourceClaims": [entry], "containers": [first, *others]}}


def start_driver(cluster: Cluster, node: Node, devices: Sequence[int] = DEVICES) -> None:
    """Start the driver on a node. The templates accelerators-1 and accelerators-2 claim that many of its devices."""
    plugin = shlex.join([sys.executable, "-m", "tests.e2e.dra_plugin", DRIVER])
    log = node.directory / "log/dra-plugin.log"
    node.run("sh", "-c", f"setsid {plugin} > {log} 2>&1 < /dev/null &", cwd=REPOSITORY)
    publish_devices(cluster, node, devices)


def publish_devices(cluster: Cluster, node: Node, devices: Sequence[int] = DEVICES) -> None:
    """Create the node's slice. Call this again after each start of its kubelet, which deletes the slice."""
    marker = node.directory / f"var/lib/kubelet/plugins/{DRIVER}/registered"
    wait_until(marker.exists, "the registration of the DRA driver", **POLLING)
    marker.unlink()
    attributes = cycle(_ATTRIBUTES)
    listed = []
    for numa, count in enumerate(devices):
        listed += [{"name": f"on-{numa}-{n}", "attributes": {next(attributes): {"int": numa}}} for n in range(count)]
    pool = {"name": node.name, "generation": 1, "resourceSliceCount": 1}
    cluster.apply(
        _object("DeviceClass", DRIVER),
        *(_object("ResourceClaimTemplate", f"accelerators-{n}", spec=claim("", n)["spec"]) for n in (1, 2)),
        _object("ResourceSlice", node.name, driver=DRIVER, nodeName=node.name, pool=pool, devices=listed),
    )


def list_claimed_nodes(api: API) -> dict[str, list[int]]:
    """Return the NUMA node of each device that the scheduler has allocated, by pod name."""
    nodes = {}
    for found in api.request("GET", CLAIMS)["items"]:
        for user in found["status"].get("reservedFor", ()):
            results = found["status"]["allocation"]["devices"]["results"]
            nodes[user["name"]] = sorted(int(result["device"].split("-")[1]) for result in results)
    return nodes


def wait_for_claims(api: API, count: int) -> None:
    """Wait until the claims of deleted pods are gone, so that the scheduler's next choice does not depend on timing."""
    wait_for_value(lambda: len(api.request("GET", CLAIMS)["items"]), count, timeout=TIMEOUT_SECONDS, interval=0.03)
