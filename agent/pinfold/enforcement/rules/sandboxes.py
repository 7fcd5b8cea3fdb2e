"""Computes the settings in the spec of a container that runs in a sandbox, such as a Kata virtual machine.

Such a container has no cgroup on the host. Kata derives two things from the specs of a pod's containers:

* The sandbox's cpuset is the union of their cpusets. A shared container therefore needs the shared pool in its spec, or
  it would run on the exclusive CPUs of its neighbors.
* The number of vCPUs follows the sum of their CFS quotas. Their cpusets count only if none of them has a quota.

Sources: kata-containers, src/runtime/virtcontainers/sandbox.go (getSandboxCPUSet, calculateSandboxCPUs), and
src/runtime-rs/crates/resource/src (cgroups/resource_inner.rs, cpu_mem/cpu.rs).

A pod without any CPU limit gets vCPUs for the whole shared pool, as under the kubelet. During a CPU resize, all containers get
their quotas back, so the virtual machine can shrink until the agent has seen the resize. In a pod with several containers, the
resized one can have its old quota until the pod's status shows the new allocation.

Without `sandbox_cgroup_only = true` and with the systemd cgroup driver, Kata's Go runtime puts the sandbox outside the pod's
cgroup. Its specs are still updated, but its tasks are not found, so the pod is `not applied`.
"""

from collections.abc import Iterable
from dataclasses import replace
from fnmatch import fnmatchcase

from pinfold.enforcement.rules.intents import CgroupOptions, intent, released
from pinfold.enforcement.rules.spec_quotas import has_unreported_cpu_limit
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.pod import ContainerKind
from pinfold.model.state import ResizeState, State
from pinfold.policies.grants import holds


def is_sandboxed_handler(handler: str, patterns: Iterable[str]) -> bool:
    """Return whether a runtime handler matches one of these shell patterns. The runtime's default handler is ""."""
    return any(fnmatchcase(handler, pattern) for pattern in patterns)


def compute_spec_settings(key: ContainerCgroup, state: State, options: CgroupOptions) -> Settings:
    """Return the CPUs, memory nodes and CFS quota for the spec of a sandboxed container.

    The quota is removed only if no container beside it keeps one. Otherwise Kata would size the virtual machine for
    those containers alone. A resized container keeps its quota until the pod's status shows it. The quota is None if pinfold
    has no reason to change it.
    """
    record = state.pods.get(key.pod)
    if record is None:
        return intent(key, state.grants, {}, options).settings
    pods = {key.pod: record.pod}
    names = {container.name for container in record.pod.containers if container.kind is not ContainerKind.INIT}
    quotas = {
        intent(ContainerCgroup(key.pod, name), state.grants, pods, options).settings.quota_us
        for name in (*names, key.container)
    }
    may_lack_quota = holds(state.grants, key.pod) or record.may_have_lost_cpus
    needs_no_quota = quotas == {NO_LIMIT}
    if may_lack_quota and (not needs_no_quota or has_unreported_cpu_limit(record)):
        if needs_no_quota and len(names) == 1 and record.resize.state is ResizeState.PENDING:
            # The kubelet may be setting the new quota right now, and no other container needs the old one.
            return replace(intent(key, state.grants, pods, options).settings, quota_us=None)
        options = replace(options, lift_quotas=False, unpinned=frozenset(pods))
    return intent(key, state.grants, pods, options).settings


def compute_released_spec_settings(key: ContainerCgroup, state: State, options: CgroupOptions) -> Settings:
    """Return the settings that unpin a sandboxed container. `options` must name the online CPUs and NUMA nodes."""
    assert options.online is not None
    assert options.nodes is not None
    record = state.pods.get(key.pod)
    pods = {key.pod: record.pod} if record is not None else {}
    with_resize = replace(options, resizing={key.pod: record} if record is not None else {})
    return released(state.grants, pods, with_resize, options.online, options.nodes).of(key).settings_with_quota
