"""Gives a new allocation to each pod that has lost its CPUs or NUMA nodes, as after a reboot."""

from pinfold.checkpoints.repair.apply import find_losses
from pinfold.checkpoints.repair.replacement import needs_new_allocation, replace_allocations
from pinfold.policies.grants import (
    holds,
)
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.devices.assigned import (
    are_devices_known,
    find_unpinned_cpus,
    requests_extended_resources,
)
from pinfold.reconcile.devices.claim_admission import (
    list_device_choices,
)
from pinfold.reconcile.steps.reconciliation import Reconciliation, in_serving_order


def replace_lost(run: Reconciliation, *, retry: bool) -> None:
    """Allocate the pods again whose allocations cannot be completed in place, as after a reboot with another layout.

    retry: whether there may be more room than at the last attempt. A pod's devices can become known at any time.
    """
    waiting = []
    has_devices = False
    for uid, record in run.pod_records_in_scope().items():
        is_released_by_resize = uid in run.accepted and not holds(run.state.grants, uid)
        if not needs_new_allocation(run.state.grants, record) or is_released_by_resize:
            continue
        if not admitted_by_kubelet(record.source) or are_devices_known(run.managers, record.pod, run.seen.devices):
            waiting.append(record.pod)
            has_devices |= uid in run.seen.devices.claims or requests_extended_resources(record.pod)
    if not waiting or run.seen.paused or not (retry or has_devices):
        return
    unpinned = find_unpinned_cpus(run.state, run.seen.devices)
    devices = {pod.uid: list_device_choices(run.managers, pod, run.seen.devices, unpinned) for pod in waiting}
    before = run.state
    losses = find_losses(run.managers, before.grants, before.pods, run.tolerance_bytes)
    run.state = replace_allocations(run.managers, before, in_serving_order(run, devices), losses, devices)
    run.update_marks(devices)
    if run.state.grants != before.grants:
        run.resized = True
        replace_lost(run, retry=True)  # a later pod may have left the room that an earlier one needs
