"""Objects of dynamic resource allocation (DRA), as an API server sends them."""

from tests.support.kube.servers import pod

DRIVER = "gpu.example.com"


def slice_object(devices, *, driver=DRIVER, pool="n1", generation=1):
    """devices: by name, a NUMA node or the attributes."""
    listed = [
        {"name": name, "attributes": {"resource.kubernetes.io/numaNode": {"int": at}} if isinstance(at, int) else at}
        for name, at in devices.items()
    ]
    spec = {"driver": driver, "nodeName": "n1", "pool": {"name": pool, "generation": generation}, "devices": listed}
    return {"metadata": {"name": f"{pool}-{driver}-{generation}", "resourceVersion": "1"}, "spec": spec}


def claim_object(*devices, **results):
    """devices: names for the request `gpu`. results: by device name, other fields of its result."""
    fields = dict.fromkeys(devices, {}) | results  # noqa: RUF024
    listed = [{"request": "gpu", "driver": DRIVER, "pool": "n1", "device": name, **fields[name]} for name in fields]
    return {"status": {"allocation": {"devices": {"results": listed}}}}


def claiming_pod(name, cpu="2", version=1, *, has_claim=True):
    """Return a pod whose container uses the claim with the pod's name, which was created from a template."""
    made = pod(name, version, cpu)
    if has_claim:
        made["spec"]["resourceClaims"] = [{"name": "own", "resourceClaimTemplateName": "template"}]
        made["spec"]["containers"][0]["resources"]["claims"] = [{"name": "own"}]
        made["status"]["resourceClaimStatuses"] = [{"name": "own", "resourceClaimName": name}]
    return made
