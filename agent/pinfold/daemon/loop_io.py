"""What the reconcile loop reads from and writes to. `pinfold.startup.run` builds these."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from pinfold.checkpoints.kubelet_copies import KubeletFiles
from pinfold.daemon.decide.desired import RulesSource
from pinfold.daemon.enforce.host_isolation import HostIsolation
from pinfold.daemon.observe.devices import DeviceWatch
from pinfold.daemon.observe.interference import InterferenceMeter
from pinfold.daemon.observe.observer import PodSources
from pinfold.daemon.pins.confined_units import ConfinedUnits
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.daemon.publish.publisher import Publisher
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.problems import Problem
from pinfold.model.state import PodRecord, State
from pinfold.reconcile.events import PodEvent
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.service_manager import ServiceManager
from pinfold.support.servers.health import HealthChecks
lazy from pinfold.daemon.gate.plugin import StartGate

# A dataclass would load a lazy name in the annotation of a field, but does not evaluate an alias.
type _Gate = StartGate


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopInputs:
    """The inputs of the reconcile loop. A field is None if that input is not configured."""

    sources: PodSources
    rules: RulesSource | None = None
    check_config: Callable[[BoundedCalls], None] = lambda calls: None  # looks for edits that are not applied
    devices: DeviceWatch | None = None
    gate: _Gate | None = None
    units: ConfinedUnits | None = None
    meter: InterferenceMeter | None = None  # by default, measures the local machine
    unix_clock: Callable[[], float] = time.time


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopOutputs:
    """The outputs of the reconcile loop other than the state file and the cgroups. None means not configured."""

    publisher: Publisher
    health_checks: HealthChecks
    counters: Counters
    service: ServiceManager = field(default_factory=lambda: ServiceManager.from_variables({}, os.getpid()))
    kubelet_files: KubeletFiles | None = None
    decision_log: DecisionLog | None = None
    announce: Callable[[PodEvent], None] = lambda event: None  # writes a Kubernetes Event
    host: HostIsolation | None = None
    restart: Callable[[ContainerCgroup], None] | None = None  # stops a container that started unpinned
    # completes `pinfold release` in the client's thread, because it waits for the runtime; returns warnings
    after_release: Callable[[State], Sequence[str]] = lambda state: ()
    recreate_sockets: Callable[[], str] = lambda: ""  # recreates removed socket files; returns the error, if any
    # by the name of a part: returns its problems that do not affect readiness
    problem_sources: Mapping[str, Callable[[], Sequence[Problem]]] = frozendict()
    page: str = ""  # the URL of the status page
    describe_replacement: Callable[[PodRecord], str] = lambda record: ""  # for the Event of a pod that waits
