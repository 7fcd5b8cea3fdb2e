"""A node whose kubelet pods have cgroups and tasks on a scripted kernel."""

import time
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.files import TimeLimitedCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy, write_cpus_in_batch
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.read_cache import RecordingCgroupFiles
from pinfold.model.cgroup_names import Driver, KubepodsCgroup
from pinfold.model.cgroup_settings import Settings, quota_of
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.policies.feature_gates import FeatureGates
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.state_managers import rules, started
from tests.harness.waiting import wait_until
from tests.support.kube import servers

GUARANTEED = QOSClass.GUARANTEED


class Node:
    """A kernel, a runtime's cgroups, and the kubelet that lists their pods."""

    name = "kubelet"

    def __init__(self, folder):
        self.folder, self.kernel = folder, ScriptedV2(folder / "cgroup")
        self.files = RecordingCgroupFiles(self.kernel)
        self.hierarchy = detect_hierarchy(self.kernel.root, self.files)
        self.top = KubepodsCgroup.from_cgroup_root(Driver.SYSTEMD)
        self.pods, self.fault = {}, ""

    def view(self):
        listed = PodCache(self.name)
        listed.replace(list(self.pods.values()))
        return replace(listed.build_source_view(1.0), fault=self.fault)

    def list_pod(self, name, **cpus):
        """List a running Guaranteed pod, and return the ids of its containers."""
        listed = self.pods[name] = servers.pod(name, uid=name)
        sizes = {
            each: {key: {"cpu": cpu, "memory": "64Mi"} for key in ("requests", "limits")} for each, cpu in cpus.items()
        }
        ids = {each: f"{name}/{each}".encode().hex().ljust(64, "0") for each in cpus}
        listed["spec"]["containers"] = [{"name": each, "resources": sizes[each]} for each in cpus]
        listed["status"]["containerStatuses"] = [
            {"name": each, "containerID": f"cri-o://{ids[each]}", "state": {"running": {}}} for each in cpus
        ]
        return list(ids.values())

    def cgroup(self, group, millis=0, cpus="", *, tasks=False):
        group = PurePosixPath(group)
        self.hierarchy.create(group)
        self.hierarchy.write(group, Settings(CPUSet.parse(cpus) or None, quota_us=quota_of(millis) if millis else None))
        if tasks:
            self.kernel.run(group, max(self.kernel.alive, default=99) + 1)
        return group

    def pod_cgroup(self, name, millis=2000):
        return self.cgroup(self.top.pod_cgroup_path(GUARANTEED, name), millis)

    def run_pod(self, name, **cpus):
        """Run a pod as runc does, and return the cgroups of its containers."""
        millis = [int(float(cpu) * 1000) for cpu in cpus.values()]
        around, ids = self.pod_cgroup(name, sum(millis)), self.list_pod(name, **cpus)
        self.cgroup(around / f"crio-{'f' * 64}.scope", tasks=True)
        return [
            self.cgroup(around / f"crio-{each}.scope", size, tasks=True) for each, size in zip(ids, millis, strict=True)
        ]

    def allowed(self, group):
        """Return the CPUs of a cgroup's tasks, and the lowest quota among the cgroup and its ancestors."""
        quotas = [self.hierarchy.observe(each).quota_us for each in (group, *group.parents[:-1])]
        return str(self.hierarchy.observe(group).effective), min((each for each in quotas if each > 0), default=None)

    @contextmanager
    def agent(self, *, enforcement=None, root="/", gates=None, managers=None, features=(), source=None, **options):
        groups = KubeletCgroups(self.hierarchy, root)
        under = rules() if source is None else source.rules
        batch = partial(write_cpus_in_batch, self.hierarchy, TimeLimitedCgroupFiles(BoundedCalls(60), self.kernel))
        enforcer = CgroupEnforcer(self.hierarchy, groups.find, time.monotonic, write_batch=batch)
        enforcement = enforcement or Enforcement(
            enforcer=enforcer, hierarchy=self.hierarchy, files=self.files, kubelet=groups, root=self.folder
        )
        under = replace(
            under, options=replace(under.options, **{"resync_seconds": 0.02, "root": self.folder, **options})
        )
        under = replace(under, managers=managers or replace(under.managers, gates=FeatureGates.of(gates or {})))
        with (
            started(self.folder / "state", under) as self.manager,
            looping(self.manager, enforcement, self, features=features, rules=source) as self.daemon,
        ):
            yield self

    def status(self):
        """The status after the grace period for missing tasks."""
        self.daemon.call("look", {})
        time.sleep(0.04)
        self.daemon.call("look", {})
        return self.daemon.call("status", {})

    def verdict(self, pod="db", index=0):
        (found,) = (each["containers"][index] for each in self.status()["pods"] if each["name"] == pod)
        return found["enforcement"], found["enforcementReason"]


def iterate(node):
    """Let the agent handle the changes without a resync."""
    node.daemon.inbox.notify()
    wait_until(lambda: not node.daemon.inbox.has_changes)
    node.daemon.call("repair", {})  # the loop answers it after the iteration
