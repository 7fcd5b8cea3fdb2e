"""Builds the value that stands for a node in `admit_pod` and `explain`."""

from dataclasses import replace
from typing import Any

from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.model.devices import NO_DEVICES
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.state import State
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity


def snapshot_of(managers: Managers, capacity: NodeCapacity | None, state: State, **facts: Any) -> NodeSnapshot:
    """Return a running node without devices, queues or waiting pods, unless `facts` has other values.

    capacity: None for the node as a pod finds it that a kubelet has admitted.
    """
    plain = NodeSnapshot(
        managers=managers,
        capacity=capacity,
        state=state,
        hugepages=None,
        suspension=None,
        stall="",
        is_paused=False,
        is_standalone=capacity is not None,
        devices=NO_DEVICES,
        rejected=(),
        releasable=(),
        queue_label=QUEUE_LABEL,
        queues=None,
        locate_device=lambda desired: desired,
    )
    return replace(plain, **facts)
