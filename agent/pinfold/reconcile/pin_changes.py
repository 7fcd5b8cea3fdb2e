"""The admission handler for `pinfold pin` pods, and the edits that take effect as a whole.

Such an edit changes a pin's CPU preferences or a pod's queue together with its size, or gives a pin what an earlier policy did
not. It is a resize, with all of its checks, but is never deferred: if it is rejected, the pod stays as it is, and the next
reconciliation tries again.

A pin from before a static policy gets pinned memory with its next `--memory`, and exclusive CPUs with its next `--cpu`, or with
an edit of that size in its manifest. It keeps its CPUs if their number stays and the memory fits beside them. Otherwise, and
sometimes with `topologyManagerPolicy: none`, it is placed like a new pin.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import without_key
from pinfold.model.pod import CPU, Pod, QOSClass
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State, nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.earlier_pins import lacks_exclusive_cpus
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.grants import holds, remove
from pinfold.policies.managers import Managers
from pinfold.policies.marks import to_affinities, with_new_allocation
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.pin_commands import advise_on_rejected_resize
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.rejection import PAUSED, PAUSED_HINT, PAUSED_MESSAGE
from pinfold.policies.resize.decide import ResizeResult, check_resize
from pinfold.policies.resize.pinned import ResizeRejectionError, check_cpu_counts
from pinfold.policies.resize.state import answered, edited, same_sizes
from pinfold.policies.start_cpus import with_start_cpus
from pinfold.reconcile.granted_preferences import (
    follow_preferences,
    has_new_preferences,
    leaves_shared_pool,
    needs_new_cpus,
)
from pinfold.reconcile.handlers import AdmissionHandler, ask
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.steps import known_pods, resizes
from pinfold.reconcile.steps.reconciliation import Handlers, Reconciliation


class PinHandler(AdmissionHandler[Reconciliation]):
    """Lets a pin move to other CPUs, and gives one without a unit only the room that no other pod takes."""

    name = "pins"
    uid_prefixes = ("pin.",)

    def takes_over(self, run: Reconciliation, record: PodRecord, desired: DesiredPod | None) -> bool:
        if desired is None or not is_host_workload(record.pod.uid):
            return False
        if _is_moved(run, record, desired.pod):
            run.postponed.append((self, desired))
        else:
            known_pods.follow_manifest(run, _update_pin_status(run, record, desired), desired)
        return True

    def change(self, run: Reconciliation, desired: DesiredPod) -> None:
        change_as_a_whole(run, desired)

    def order(self, run: Reconciliation, wanted: Iterable[DesiredPod]) -> Iterator[DesiredPod]:
        last = []
        for desired in wanted:
            if desired.pod.uid in run.seen.without_unit and desired.pod.uid not in run.state.pods:
                last.append(desired)
            else:
                yield desired
        yield from last

    def finish(self, run: Reconciliation) -> None:
        for uid, record in run.pod_records_in_scope().items():
            if record.phase is PodPhase.TERMINATING and record.resize.desired is not None and is_host_workload(uid):
                run.put(edited(record, record.pod, run.seen.now_seconds))  # the manifest that asked for it is gone
        for name, rejection in run.refused.items():
            lacks_unit = rejection.pod.uid in run.seen.without_unit
            if lacks_unit != rejection.detail.lacks_unit:
                run.refused[name] = replace(rejection, detail=replace(rejection.detail, lacks_unit=lacks_unit))

    def advise(self, run: Reconciliation) -> None:
        hint = "the pod claims no room, because its unit is deleted or masked; restore the unit, or unpin it"
        for name, rejection in run.refused.items():
            if rejection.detail.lacks_unit:
                run.refused[name] = replace(rejection, hint=hint)


PINS: Handlers = (PinHandler(),)


def with_pins(handlers: Handlers) -> Handlers:
    """Return the handlers with that of the pins, which needs no configuration. It comes last, because a pin can be evicted."""
    others = [handler for handler in handlers if handler.name != PinHandler.name]
    pins = [handler for handler in handlers if handler.name == PinHandler.name]
    return [*others, *(pins or PINS)]


def _is_moved(run: Reconciliation, record: PodRecord, pod: Pod) -> bool:
    return needs_new_cpus(run.managers, run.state.grants, record, pod, run.seen.given_to_pin.get(pod.uid, ()))


def _update_pin_status(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> PodRecord:
    """Update and return the record of a `pinfold pin` pod. One that was terminating has been pinned again."""
    phase = PodPhase.RUNNING if record.phase is PodPhase.TERMINATING else record.phase
    # A resize keeps the pod's status, so a pod that gives up its memory limit needs its manifest's QoS class beforehand.
    status = record.pod.status
    if desired.pod.status.qos_class == QOSClass.GUARANTEED and not status.qos_class:
        has_exclusive_cpus = bool(run.state.grants.cpu.held_by(record.pod.uid))
        if has_exclusive_cpus or pod_qos(record.pod, pod_level_resources=False) is QOSClass.GUARANTEED:
            status = replace(status, qos_class=desired.pod.status.qos_class)
    after = replace(record, pod=replace(record.pod, status=status), phase=phase, fingerprint=desired.fingerprint)
    if after == record:
        return record
    run.put(after)
    return after


def change_as_a_whole(run: Reconciliation, desired: DesiredPod) -> None:
    """Apply an edit of an admitted manifest pod if the node and all handlers allow it. Otherwise record the rejection."""
    changed = replace(run, decisions=[])
    rejection = _apply_change(changed, run.state.pods[desired.pod.uid], desired)
    if ask(run.handlers, lambda handler: handler.blocks_change(run, desired, None if rejection else changed)):
        return
    if rejection is not None:
        run.refused[desired.pod.namespaced_name] = rejection
        return
    run.state = changed.state
    run.resized = True
    run.decisions += changed.decisions


def _apply_change(run: Reconciliation, record: PodRecord, desired: DesiredPod) -> RejectedPod | None:
    """Apply one change. If it is rejected, return the reason; `run` must then be discarded."""
    uid = record.pod.uid
    is_moved = _is_moved(run, record, desired.pod)
    if not is_moved:
        record, desired = follow_preferences(record, desired)
    if is_host_workload(uid):
        record = _update_pin_status(run, record, desired)
    pod = desired.pod
    known_pods.record_manifest_resize(run, known_pods.update_manifest_metadata(run, record, desired), pod)
    record = run.state.pods[uid]
    if not is_moved and record.resize.desired is None:
        return None
    if run.seen.paused and holds(run.state.grants, uid):
        return RejectedPod(pod, PAUSED, PAUSED_MESSAGE, PAUSED_HINT)
    record = replace(record, resize=replace(record.resize, desired=pod))
    free = run.state.grants if is_moved else run.free_for(record)
    verdict = _decide_on_new_cpus(run, record, pod) if is_moved else resizes.decide_in_place(run, record, pod, free)
    if verdict.state is not ResizeState.IN_PROGRESS:
        return RejectedPod(pod, verdict.reason, verdict.message, verdict.hint)
    after = answered(record, verdict)
    if is_moved:
        after = with_new_allocation(run.managers, verdict.grants, after, verdict.affinities)
    resizes.start_resize(run, after, verdict, free)
    return None


def _decide_on_new_cpus(run: Reconciliation, record: PodRecord, pod: Pod) -> ResizeResult:
    """Decide on a resize whose CPUs and memory are chosen as for a new pod."""
    grants = run.state.grants
    if not same_sizes(record.pod, pod):
        if (infeasible := check_resize(run.managers, run.node, grants, record.pod, pod)) is not None:
            return infeasible
        is_lacking = lacks_exclusive_cpus(run.managers, grants, record)
        try:
            if not is_lacking and not leaves_shared_pool(run.managers, grants, record, pod):
                check_cpu_counts(run.managers, grants, record.pod, pod)
        except ResizeRejectionError as rejection:
            return ResizeResult(
                ResizeState.INFEASIBLE, grants, rejection.reason, str(rejection), hint=advise_on_rejected_resize(pod)
            )

    def admit(managers: Managers, state: State) -> AdmissionResult:
        return replace(run, managers=managers, state=state).admit(pod, record.source)

    admission = admit_again(run.managers, run.state, pod, admit)
    if not admission.admitted:
        return ResizeResult(ResizeState.INFEASIBLE, grants, admission.reason, admission.message, hint=admission.hint)
    return ResizeResult(ResizeState.IN_PROGRESS, admission.grants, affinities=to_affinities(admission.affinities))


def admit_again(
    managers: Managers, state: State, pod: Pod, admit: Callable[[Managers, State], AdmissionResult]
) -> AdmissionResult:
    """Admit a pin as a new pod. If it lacks only pinned memory, and that fits beside its CPUs, it keeps them.

    admit: decides on the pod in a state that has no record of it.
    """
    managers = with_start_cpus(managers, state, pod.uid)
    free = remove(managers, state.grants, pod.uid)
    others = replace(state, grants=free, pods=without_key(state.pods, pod.uid))
    if managers.cpu is not None and (cpus := _find_cpus_to_keep(state, pod)):
        only_own = replace(free.cpu, default=free.cpu.default & (cpus | managers.cpu.reserved))
        without_minimum = replace(managers, min_shared_cpus=0)  # only the trial empties the shared pool
        result = admit(without_minimum, replace(others, grants=replace(free, cpu=only_own)))
        memory_nodes = nodes_of(charged_blocks(result.grants.memory, pod.uid))
        is_local = memory_nodes == numa_nodes_of(managers.machine.topology, cpus)
        if result.admitted and is_local and result.grants.cpu.held_by(pod.uid) == cpus:
            return replace(result, grants=replace(result.grants, cpu=state.grants.cpu))
    return admit(managers, others)


def _find_cpus_to_keep(state: State, pod: Pod) -> CPUSet:
    """Return a pin's exclusive CPUs, if its manifest asks for no others."""
    record = state.pods.get(pod.uid)
    if record is None or record.degraded is not None or has_new_preferences(record.pod, pod, state.grants):
        return CPUSet()
    before, after = (each.containers[0].resources.limits.get(CPU) for each in (record.pod, pod))
    return state.grants.cpu.held_by(pod.uid) if before == after else CPUSet()
