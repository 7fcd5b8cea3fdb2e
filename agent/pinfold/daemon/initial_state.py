"""Loads the saved state at startup, and finds the containers that are already running.

If a newer pinfold version wrote the state file, the agent runs in observe-only mode.
If the file is unusable, the agent falls back to an older or empty state and starts a new epoch.

Before admitting any pod, the first reconcile iteration adapts the state to the current configuration. It also adopts
running containers that are missing from the state.
"""

import logging
import re
import secrets
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.repair.plan import RepairPlan, RepairStep
from pinfold.checkpoints.store import LoadedState, NewerStateFileError, StateOrigin, StateStore
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.model.cgroup_names import ContainerCgroup, parse_cgroup
from pinfold.model.pod import QOSClass
from pinfold.model.state import Epoch, State
from pinfold.reconcile.adoption import EffectiveCpuset, Running
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls

_log = logging.getLogger("pinfold")
_EPOCH = re.compile(rb'"epoch":"([0-9a-f]{12}-[0-9a-f]{16})"')
APPLY = "see `pinfold checkpoint repair --plan`, then run `pinfold checkpoint repair --apply`"


def load_saved_state(
    store: StateStore,
    rules: NodeRules,
    record_write_duration: Callable[[float], None] = lambda seconds: None,
    calls: BoundedCalls | None = None,
) -> StateManager:
    """Load the saved state.

    If the agent has to fall back to an older state, it starts a new epoch (the ID of a state history), so that clients
    detect the reset.

    record_write_duration, calls: see `StateManager`.
    Raises StateReadError if permission is denied.
    """
    try:
        loaded = store.load(datetime.now(UTC))
    except NewerStateFileError as newer:
        log_event(_log, logging.ERROR, "observe only: nothing is decided or written", why=newer, hint=newer.hint)
        state = newer.state if newer.state is not None else State(create_epoch(None))
        return StateManager(store, rules, state, record_write_duration, frozen=newer, calls=calls)
    for aside in loaded.set_aside:
        log_event(_log, logging.ERROR, "state file set aside", file=aside.path, kept_as=aside.kept_as, why=aside.why)
    if loaded.state is not None and loaded.origin is StateOrigin.CURRENT:
        return StateManager(store, rules, loaded.state, record_write_duration, stored=True, calls=calls)
    manager = StateManager(store, rules, _build_fallback_state(loaded, store.path), record_write_duration, calls=calls)
    # On a Kubernetes node, a handover and the cleanup delete the state on purpose, and leave the reports' epoch.
    has_run_before = rules.options.manifests is not None and store.files.exists(
        manager.directory / file_names.REPORT_EPOCH
    )
    if loaded.origin is not StateOrigin.FRESH or has_run_before:
        manager.recovery.add(*_describe_recovery(loaded), datetime.now(UTC))
    return manager


def _describe_recovery(loaded: LoadedState) -> tuple[str, str]:
    damage = "was missing"
    if loaded.set_aside:
        copies = " and ".join(aside.kept_as.name for aside in loaded.set_aside)
        damage = f"was damaged ({loaded.set_aside[0].why}; kept as {copies})"
    origin = "the cgroups of the running containers; other pods were admitted again, possibly on other CPUs"
    if loaded.state is not None:
        origin = f"{file_names.PREVIOUS_STATE}, which lacks the last change"
    return damage, origin


def _build_fallback_state(loaded: LoadedState, path: Path) -> State:
    """Return the state to use when the current state file is missing or unusable.

    This is the previously saved state if available, otherwise an empty state. It gets a new epoch that is greater than
    every known epoch.
    """
    damaged = {*path.parent.glob(f"{path.name}.damaged-*"), *(aside.kept_as for aside in loaded.set_aside)}
    epochs = [epoch for each in damaged if (epoch := _read_epoch_from_damaged_file(each)) is not None]
    if loaded.state is None:
        if loaded.origin is StateOrigin.LOST:
            log_event(_log, logging.ERROR, "the state is lost: running containers are taken over from their cgroups")
        return State(create_epoch(max(epochs, default=None)))
    names = ", ".join(record.pod.namespaced_name for record in loaded.state.pods.values())
    generation = loaded.state.generation
    log_event(_log, logging.WARNING, "resumed from the previous generation", generation=generation, pods=names)
    return replace(loaded.state, epoch=create_epoch(max([loaded.state.epoch, *epochs])))


def _read_epoch_from_damaged_file(path: Path) -> Epoch | None:
    """Return the epoch stored in a damaged state file; None if it is not found.

    The caller uses it to choose a greater epoch, even if the system clock was set back.
    """
    try:
        with path.open("rb") as stream:
            found = _EPOCH.search(stream.read(4096))
    except OSError:
        return None
    return Epoch.parse(found[1].decode("ascii")) if found else None


def create_epoch(previous: Epoch | None) -> Epoch:
    """Return a new epoch that sorts after `previous`."""
    return Epoch.after(previous, now_millis=time.time_ns() // 1_000_000, nonce=secrets.token_hex(8))


def log_repair_steps(steps: Iterable[RepairStep]) -> None:
    """Log every automatic repair step."""
    for step in steps:
        log_event(_log, logging.WARNING, "repaired", rule=step.rule, what=step.text)


def describe_pending_repairs(repair: RepairPlan) -> str:
    """Describe the repair steps that need an administrator's confirmation; empty if there are none."""
    return "; ".join(f"{step.rule}: {step.text}" for step in repair.waiting)


def read_running_container_cpusets(enforcement: Enforcement) -> Running:
    """Read the cpusets of all containers that have tasks; empty with backend `none`. Raises CgroupError."""
    seen = enforcement.enforcer.observe()
    containers: dict[str, dict[str, EffectiveCpuset]] = {}
    for key, group in seen.groups.items():
        # a runtime's cgroup exists only while its container runs; pinfold's cgroups outlive their containers
        if isinstance(key, ContainerCgroup) and (
            key.instance or key.container in enforcement.own.list_running_containers(key.pod)
        ):
            observed = EffectiveCpuset(group.effective, group.mems)
            containers.setdefault(key.pod, {})[key.container] = observed
    names = {uid: name for uid in containers if (name := enforcement.own.read_pod_name(uid))}
    locations = filter(None, map(parse_cgroup, seen.paths.values()))
    not_guaranteed = frozenset(each.uid for each in locations if each.uid and each.qos is not QOSClass.GUARANTEED)
    return Running(containers, names, not_guaranteed)
