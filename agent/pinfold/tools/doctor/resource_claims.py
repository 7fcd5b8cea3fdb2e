"""Decides whether the agent can follow resource claims (DRA), and checks that for `doctor`."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from pinfold.config.resolve.sources import is_cluster_node, node_name, resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.daemon.observe.claim_watch import list_numa_nodes_with_cpus
from pinfold.errors import AgentError
from pinfold.pods.device_locality import locate_slice_devices
from pinfold.pods.formats.resource_claims import decode_resource_slice
from pinfold.reconcile.devices.claimed import index_slices
from pinfold.tools.doctor.node_requirements import CheckResult, Severity
from pinfold.topology.machine import Machine
lazy from pinfold.daemon.observe.claim_readers import SLICES, describe_read_error, is_api_absent
lazy from pinfold.support.kube.client import HTTPClient
lazy from pinfold.support.kube.paged_list import list_items


def check_claimable_devices(config: Config, machine: Machine) -> Iterator[CheckResult]:
    """List the node's ResourceSlices as the agent does, and yield what they mean for pods with claims."""
    if not is_cluster_node(config):
        return

    name = node_name(config)
    try:
        server = HTTPClient(resolve_apiserver_connection(config))
        listed = list_items(server, SLICES, {"fieldSelector": f"spec.nodeName={name}"})
        slices = [locate_slice_devices(decode_resource_slice(obj), Path(config.node.root)) for obj in listed]
    except AgentError as error:
        why = describe_read_error("the node's ResourceSlices", error)
        severity = Severity.OK if is_api_absent(error) else Severity.WARNING
        yield CheckResult("claims", severity, f"CPUs are not aligned with claimed devices: {why}")
        return
    claimable = index_slices(slices, list_numa_nodes_with_cpus(machine), name)
    for driver, total in sorted(Counter(device.driver for device in claimable.numa_nodes).items()):
        local = len(claimable.by_driver.get(driver, ()))
        text = f"{driver}: {local} of {total} claimable devices have a NUMA node with CPUs"
        if local and config.topologyManagerPolicy == "none":
            text += ", but pinfold's topologyManagerPolicy is none"
            yield CheckResult("claims", Severity.WARNING, text, "set topologyManagerPolicy to align CPUs with them")
        else:
            yield CheckResult("claims", Severity.OK, text)
