"""The checks of the rotation (`rotation.py`): their groups, their durations, and the files that they cover."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Check:
    """Tests that run together.

    minutes: how much longer the check makes its stage on a 2 GHz Xeon, with the fixtures that only it needs. Some values
        are estimates; correct them from the log of a run.
    stage: the stage of .ci/run that runs it.
    covers: prefixes of the paths whose change selects the check.
    runs_on_oldest: false if it needs Kubernetes 1.34 or Linux 5.13, or runs 0.4.0, which fails on Linux 5.10.
    """

    group: str
    minutes: int
    stage: str
    covers: tuple[str, ...]
    runs_on_oldest: bool = True


CLEANUP = ("agent/commands/cleanup.py", "charts/pinfold/templates/cleanup")
DEVICE_PLUGIN = (
    "agent/daemon/publish/tokens.py",
    "agent/device_plugin/",
    "agent/kube/active_pods.py",
    "agent/kube/token_withdrawal.py",
    "agent/policy/reconcile/tokens/cpu_tokens.py",
    "charts/pinfold/templates/device-plugin",
    "tests/e2e/device_outages.py",
    "tests/e2e/test_devices.py",
)
# A group has either cluster checks or virtual machines, because both at once delay the other stages (`estimate_minutes`).
# Most of the stage `vm:kubelet` always runs. The check of that name adds steps to it.
CHECKS = {
    "chart-upgrade": Check(
        "1",
        5,
        "cluster",
        (
            "agent/formats/stored/state.py",
            "charts/pinfold/templates/daemonset.yaml",
            "charts/pinfold/values.yaml",
            "docs/guides/upgrade.md",
            "tests/e2e/releases.py",
            "tests/e2e/test_lifecycle.py",
        ),
    ),
    "device-upgrade": Check("1", 14, "cluster", DEVICE_PLUGIN, runs_on_oldest=False),
    "image": Check(
        "2",
        2,
        "tools",
        ("examples/kubernetes/Containerfile", "hatch_build.py", "requirements.lock", "tests/release/test_image.py"),
    ),
    "pythons": Check("2", 2, "tools", ("release/deb", "requirements.lock", "tests/systemd/test_other_systems.py")),
    "page-cache": Check(
        "2",
        3,
        "vm:kubelet",
        (
            "agent/daemon/memory_holds.py",
            "agent/node/memory_cgroups.py",
            "agent/policy/cgroups/memory_holds.py",
            "tests/node_vm/inside_page_cache.py",
        ),
        runs_on_oldest=False,
    ),
    "real-pages": Check(
        "2",
        10,
        "vm:kubelet",
        (
            "agent/daemon/enforce/narrowing.py",
            "agent/daemon/observe/memory.py",
            "agent/node/cgroups/hugetlb.py",
            "agent/policy/memorymanager/confinement.py",
            "agent/policy/memorymanager/overflow.py",
            "agent/policy/memorymanager/shortage.py",
            "agent/policy/peak.py",
            "agent/policy/resize/",
            "tests/node_vm/api_server.py",
            "tests/node_vm/inside_memory.py",
        ),
        runs_on_oldest=False,
    ),
    "ways-out": Check(
        "2",
        5,
        "vm:kubelet",
        (
            "agent/daemon/leaving.py",
            "agent/migration/unpin.py",
            "agent/node/cgroups/stored_cpusets.py",
            "agent/node/host/threads.py",
            "agent/policy/cgroups/leaving.py",
            "agent/policy/cgroups/threads.py",
            "tests/node_vm/inside_ways_out.py",
        ),
        runs_on_oldest=False,
    ),
    "nspawn": Check(
        "3",
        9,
        "tools",
        (
            "agent/daemon/host_queues/",
            "agent/installation/",
            "agent/node/slice_settings.py",
            "agent/node/stop_guards.py",
            "agent/policy/cgroups/slice_",
            "agent/policy/host_units/",
            "docs/guides/install.md",
            "docs/guides/standalone.md",
            "release/bundle.py",
            "release/install.sh",
            "systemd/",
            "tests/systemd/",
        ),
    ),
    "slices": Check(
        "3",
        4,
        "vm:kubelet",
        ("agent/daemon/enforce/loaded_cpusets.py", "agent/node/cgroups/drop_ins.py", "tests/node_vm/inside_slices.py"),
    ),
    "vm:interference": Check(
        "4",
        7,
        "vm:interference",
        (
            "agent/daemon/host_queues/reclaim.py",
            "agent/daemon/observe/interference.py",
            "agent/node/cgroups/stopping.py",
            "agent/node/machine/activity.py",
            "agent/node/state/holds.py",
            "agent/policy/interference_causes.py",
            "agent/queues/host/reclaim.py",
            "docs/optional/teams.md",
            "tests/node_vm/inside_interference.py",
            "tests/node_vm/inside_teams.py",
            "tests/node_vm/test_interference.py",
        ),
        runs_on_oldest=False,
    ),
    "vm:services": Check(
        "4",
        11,
        "vm:services",
        (
            "agent/commands/exec.py",
            "agent/commands/pin.py",
            "agent/commands/release.py",
            "agent/daemon/observe/host_workloads.py",
            "agent/node/cgroups/",
            "agent/node/exec_process.py",
            "agent/node/service_affinity.py",
            "agent/node/services.py",
            "agent/policy/cgroups/slice_",
            "agent/policy/pods/host_workloads.py",
            "docs/guides/standalone.md",
            "tests/node_vm/inside_firewall.py",
            "tests/node_vm/inside_services.py",
            "tests/node_vm/test_services.py",
        ),
    ),
    "chart": Check(
        "5",
        6,
        "cluster",
        (
            *CLEANUP,
            "charts/pinfold/templates/_",
            "charts/pinfold/templates/daemonset.yaml",
            "docs/guides/kubernetes.md",
            "tests/e2e/test_chart.py",
            "tests/e2e/test_dedicated_pools.py",
        ),
    ),
    "migration": Check(
        "5",
        5,
        "cluster",
        (
            "agent/migration/",
            "agent/policy/migration.py",
            "docs/guides/migration.md",
            "tests/e2e/test_migration.py",
            "tests/e2e/test_readmission.py",
        ),
    ),
    "reboots": Check(
        "5",
        4,
        "cluster",
        (
            "agent/daemon/enforce/threads.py",
            "agent/kube/sources/kubelet.py",
            "agent/policy/reconcile/completeness.py",
            "tests/e2e/test_agent_down.py",
            "tests/e2e/test_late_api_server.py",
            "tests/e2e/test_threads.py",
        ),
    ),
    "settings": Check(
        "5",
        3,
        "cluster",
        (
            "agent/daemon/enforce/verification.py",
            "agent/kube/evictor.py",
            "agent/policy/reconcile/eviction.py",
            "tests/e2e/test_full_node.py",
            "tests/e2e/test_kubelet_settings.py",
            "tests/e2e/test_podresources.py",
        ),
    ),
    "several-nodes": Check(
        "5",
        2,
        "cluster",
        (
            "agent/extender/",
            "agent/kube/startup_taint.py",
            "charts/pinfold/templates/scheduler.yaml",
            "docs/optional/scheduling.md",
            "tests/e2e/test_several_nodes.py",
        ),
        runs_on_oldest=False,
    ),
    "twin-shapes": Check(
        "5", 4, "cluster", ("agent/policy/cgroups/", "tests/e2e/test_twin.py", "tests/twin/shapes.py")
    ),
    "combined-rounds": Check(
        "6",
        5,
        "cluster",
        ("agent/policy/resize/", "tests/e2e/expected_totals.py", "tests/e2e/test_combined.py"),
        runs_on_oldest=False,
    ),
    "device-outages": Check("6", 7, "cluster", DEVICE_PLUGIN, runs_on_oldest=False),
    "devices": Check(
        "6",
        12,
        "cluster",
        (
            *DEVICE_PLUGIN,
            "agent/daemon/observe/devices.py",
            "agent/policy/reconcile/devices.py",
            "charts/pinfold/templates/cpu-tokens-policy.yaml",
            "tests/e2e/device_twins.py",
        ),
        runs_on_oldest=False,
    ),
    "vm:isolcpus": Check(
        "7",
        17,
        "vm:isolcpus",
        (
            "agent/commands/uninstall.py",
            "agent/installation/",
            "agent/node/evicted_services.py",
            "debian/",
            "docs/guides/install.md",
            "docs/guides/upgrade.md",
            "hatch_build.py",
            "release/deb",
            "tests/node_vm/inside_host_twin.py",
            "tests/node_vm/inside_isolcpus.py",
            "tests/node_vm/inside_package.py",
            "tests/node_vm/test_isolcpus.py",
            "tests/twin/host.py",
        ),
    ),
    "vm:kubelet": Check(
        "7",
        7,
        "vm:kubelet",
        (
            "agent/commands/handover",
            "agent/daemon/enforce/inheritance.py",
            "agent/formats/stored/kubelet_files/",
            "agent/migration/unpin.py",
            "agent/node/cgroups/runtime.py",
            "agent/node/state/kubelet_files.py",
            "agent/policy/cgroups/inheritance.py",
            "agent/policy/migration.py",
            "docs/guides/migration.md",
            "tests/node_vm/inside_kubelet.py",
            "tests/node_vm/inside_twin.py",
            "tests/node_vm/test_kubelet.py",
        ),
        runs_on_oldest=False,
    ),
    "vm:isolation": Check(
        "8",
        8,
        "vm:isolation",
        (
            "agent/daemon/enforce/host_isolation.py",
            "agent/daemon/observe/confined_units.py",
            "agent/node/host/",
            "agent/node/state/host_record.py",
            "agent/policy/host_isolation.py",
            "agent/policy/host_units/confinement.py",
            "agent/policy/host_units/isolated_pins.py",
            "agent/policy/host_units/requested_affinity.py",
            "tests/node_vm/inside_default_isolation.py",
            "tests/node_vm/inside_isolation.py",
            "tests/node_vm/test_isolation.py",
        ),
    ),
    "vm:node": Check(
        "8",
        10,
        "vm:node",
        (
            "agent/commands/host_services.py",
            "agent/daemon/decide/target.py",
            "agent/daemon/enforce/enforcement.py",
            "agent/daemon/enforce/inheritance.py",
            "agent/daemon/enforce/last_pass.py",
            "agent/daemon/enforce/own_cgroups.py",
            "agent/daemon/enforce/reader.py",
            "agent/daemon/enforce/scope.py",
            "agent/daemon/enforce/verdicts.py",
            "agent/node/cgroups/",
            "agent/node/host_services.py",
            "agent/node/service_manager.py",
            "systemd/",
            "tests/node_vm/inside.py",
            "tests/node_vm/test_node.py",
        ),
    ),
    "chart-partition": Check(
        "9", 6, "cluster", (*CLEANUP, "charts/pinfold/templates/NOTES.txt", "tests/e2e/test_lifecycle.py")
    ),
    "overload": Check(
        "9",
        2,
        "cluster",
        (
            "agent/daemon/enforce/gate.py",
            "agent/daemon/enforce/start_",
            "agent/process/own_",
            "tests/e2e/test_workloads.py",
        ),
    ),
    "release": Check(
        "9",
        8,
        "cluster",
        ("release/sbom.py", "release/targets.mk", "tests/e2e/smoke.py", "tests/e2e/test_release.py"),
    ),
    "root-benchmarks": Check("9", 2, "root", ("benchmarks/", "tests/benchmarks/")),
    "stalled-watch": Check(
        "9", 3, "cluster", ("agent/accountant/kind_watch.py", "agent/kube/list_watch.py", "tests/e2e/inside_queues.py")
    ),
    "chart-policies": Check(
        "10",
        6,
        "cluster",
        (
            *CLEANUP,
            "charts/pinfold/templates/_admission.tpl",
            "charts/pinfold/templates/admission.yaml",
            "tests/chart/namespace_policies.py",
            "tests/e2e/test_chart.py",
            "tests/e2e/test_dedicated_pools.py",
        ),
    ),
    "ipv6": Check(
        "10",
        2,
        "cluster",
        (
            "agent/kube/client.py",
            "agent/serve/connections.py",
            "agent/serve/http.py",
            "charts/pinfold/templates/_accountant.tpl",
            "charts/pinfold/templates/queues",
            "tests/e2e/test_chart_accountant.py",
        ),
    ),
    "kubectl-plugin": Check(
        "10",
        3,
        "cluster",
        ("agent/fleet/pinned_size.py", "agent/kube/reports.py", "agent/kubectl/", "tests/e2e/test_kubectl_plugin.py"),
    ),
    "manifests": Check(
        "10",
        3,
        "cluster",
        (
            *CLEANUP,
            "examples/kubernetes/daemonset.yaml",
            "examples/kubernetes/kustomization.yaml",
            "examples/kubernetes/rbac.yaml",
        ),
    ),
    "queues": Check(
        "10",
        4,
        "cluster",
        (
            "agent/accountant/forwarding.py",
            "agent/accountant/lease.py",
            "agent/accountant/replica.py",
            "agent/queues/accounting/election.py",
            "agent/queues/accounting/resize_check.py",
            "charts/pinfold/templates/queues-webhook.yaml",
            "examples/kubernetes/queues.yaml",
            "tests/e2e/test_queues.py",
        ),
    ),
    "unpinned-restart": Check(
        "10",
        3,
        "cluster",
        (
            "agent/daemon/enforce/late_starts.py",
            "agent/policy/reconcile/late_starts.py",
            "tests/e2e/test_agent_down.py",
        ),
    ),
}
