"""The clients that `pinfold pin` and `pinfold unpin` use, and their questions to the agent."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pinfold.daemon.control.client import ControlClient, PinRejectedError
from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.cgroups.pin_slices import UNIT_DIRECTORY
from pinfold.enforcement.cgroups.realtime import forbids_realtime_in_cgroups
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.enforcement.rules.write_plan import RECLAIM_IN_PROGRESS
from pinfold.errors import AgentError, BadInputError
from pinfold.model.status_keys import PodEntry
from pinfold.policies.pods.host_workloads import (
    pod_uid,
)
from pinfold.support.process.interruptions import Interruptions

_RECLAIM_SECONDS, _RECLAIM_POLL_SECONDS = 300.0, 0.5  # for a large page cache to be dropped, or victims to stop


@dataclass(frozen=True, slots=True)
class HostClients:
    """The dependencies of `pinfold pin`: clients for the agent and systemd, the host's files and processes, and signals."""

    agent: ControlClient
    systemd: SystemdBus
    units: Path = UNIT_DIRECTORY
    forbids_realtime: Callable[[], bool] = forbids_realtime_in_cgroups
    cgroups: Path = Path("/sys/fs/cgroup")
    affinities: AffinityReader = field(default_factory=AffinityReader)
    interruptions: Interruptions = field(default_factory=Interruptions)


def wait_for_agent(clients: HostClients, pod: str, method: str, params: Mapping[str, Any]) -> None:
    """Repeat a request for as long as the agent is reclaiming memory or CPUs for the pod. Raises AgentError."""
    deadline = time.monotonic() + _RECLAIM_SECONDS
    while clients.agent.call(method, params)["reclaiming"]:
        clients.interruptions.stop_if_received()
        if time.monotonic() > deadline:
            why = f"{RECLAIM_IN_PROGRESS}, or evicted pods are still stopping"
            raise PinRejectedError(f"pod default/{pod} has not got its resources: {why}", hint="run the command again")
        time.sleep(_RECLAIM_POLL_SECONDS)


def fetch_pod_status(clients: HostClients, pod: str) -> PodEntry | None:
    """Return the pod's status, or None if it is not admitted. Raises BadInputError if another pod has the same name."""
    status = clients.agent.fetch_status()
    for each in (*status["pods"], *status["refused"]):
        if (each["namespace"], each["name"]) == ("default", pod) and each["uid"] != pod_uid(pod):
            raise BadInputError(
                f"another pod is named default/{pod}", hint="remove or rename the other pod's manifest first"
            )
    return next((each for each in status["pods"] if each["uid"] == pod_uid(pod)), None)


def fetch_admitted_pods(clients: HostClients) -> Mapping[str, PodEntry]:
    return {each["uid"]: each for each in clients.agent.fetch_status()["pods"]}


def request_reconcile(clients: HostClients) -> None:
    with suppress(AgentError):  # do not mask the error that caused the rollback
        for _ in range(2):  # an edit other than a resize counts once the agent has read it twice
            clients.agent.call("look", {})
