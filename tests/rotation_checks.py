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


CLEANUP = ("agent/pinfold/commands/cleanup.py", "charts/pinfold/templates/cleanup")
DEVICE_PLUGIN = (
    "agent/pinfold/parts/device_plugin/feature.py",
    "agent/pinfold/parts/device_plugin/",
    "agent/pinfold/support/kube/active_pods.py",
    "agent/pinfold/parts/device_plugin/token_withdrawal.py",
    "agent/pinfold/reconcile/tokens/cpu_tokens.py",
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
            "agent/pinfold/checkpoints/formats/state.py",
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
            "agent/pinfold/daemon/enforce/memory_holder.py",
            "agent/pinfold/enforcement/cgroups/memory.py",
            "agent/pinfold/enforcement/rules/memory_holds.py",
            "tests/node_vm/inside_page_cache.py",
        ),
        runs_on_oldest=False,
    ),
    "real-pages": Check(
        "2",
        10,
        "vm:kubelet",
        (
            "agent/pinfold/enforcement/passes/narrowing.py",
            "agent/pinfold/daemon/observe/memory.py",
            "agent/pinfold/enforcement/cgroups/hugetlb.py",
            "agent/pinfold/policies/memorymanager/confinement.py",
            "agent/pinfold/policies/memorymanager/overflow.py",
            "agent/pinfold/policies/memorymanager/shortage.py",
            "agent/pinfold/policies/peak.py",
            "agent/pinfold/policies/resize/",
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
            "agent/pinfold/daemon/release_cleanup.py",
            "agent/pinfold/tools/installation/unpin.py",
            "agent/pinfold/enforcement/runtime/stored_cpusets.py",
            "agent/pinfold/enforcement/cgroups/thread_writer.py",
            "agent/pinfold/enforcement/rules/leftovers.py",
            "agent/pinfold/enforcement/rules/thread_affinity.py",
            "tests/node_vm/inside_ways_out.py",
        ),
        runs_on_oldest=False,
    ),
    "nspawn": Check(
        "3",
        9,
        "tools",
        (
            "agent/pinfold/parts/teams/",
            "agent/pinfold/tools/installation/",
            "agent/pinfold/pins/slice_settings.py",
            "agent/pinfold/pins/stop_guards.py",
            "agent/pinfold/pins/rules/slice_",
            "agent/pinfold/pins/rules/",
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
        (
            "agent/pinfold/enforcement/passes/loaded_cpusets.py",
            "agent/pinfold/enforcement/cgroups/systemd/drop_ins.py",
            "tests/node_vm/inside_slices.py",
        ),
    ),
    "vm:interference": Check(
        "4",
        7,
        "vm:interference",
        (
            "agent/pinfold/parts/teams/reclaim.py",
            "agent/pinfold/daemon/observe/interference.py",
            "agent/pinfold/parts/teams/stopping.py",
            "agent/pinfold/explain/cpu_activity.py",
            "agent/pinfold/pins/inhibitor_links.py",
            "agent/pinfold/explain/rules/interference_causes.py",
            "agent/pinfold/parts/teams/rules/reclaim.py",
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
            "agent/pinfold/commands/exec.py",
            "agent/pinfold/commands/pin/",
            "agent/pinfold/commands/release.py",
            "agent/pinfold/daemon/pins/host_workloads.py",
            "agent/pinfold/enforcement/cgroups/",
            "agent/pinfold/pins/exec_process.py",
            "agent/pinfold/pins/service_affinity.py",
            "agent/pinfold/pins/services.py",
            "agent/pinfold/pins/rules/slice_",
            "agent/pinfold/policies/pods/host_workloads.py",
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
            "agent/pinfold/tools/migration/",
            "agent/pinfold/tools/migration/timing.py",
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
            "agent/pinfold/enforcement/passes/thread_follower.py",
            "agent/pinfold/pods/sources/kubelet.py",
            "agent/pinfold/reconcile/completeness.py",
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
            "agent/pinfold/daemon/enforce/verification_tracker.py",
            "agent/pinfold/daemon/evictions/evictor.py",
            "agent/pinfold/reconcile/eviction.py",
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
            "agent/pinfold/parts/scheduler/",
            "agent/pinfold/daemon/publish/taint_remover.py",
            "charts/pinfold/templates/scheduler.yaml",
            "docs/optional/scheduling.md",
            "tests/e2e/test_several_nodes.py",
        ),
        runs_on_oldest=False,
    ),
    "twin-shapes": Check(
        "5", 4, "cluster", ("agent/pinfold/enforcement/rules/", "tests/e2e/test_twin.py", "tests/twin/shapes.py")
    ),
    "combined-rounds": Check(
        "6",
        5,
        "cluster",
        ("agent/pinfold/policies/resize/", "tests/e2e/expected_totals.py", "tests/e2e/test_combined.py"),
        runs_on_oldest=False,
    ),
    "device-outages": Check("6", 7, "cluster", DEVICE_PLUGIN, runs_on_oldest=False),
    "devices": Check(
        "6",
        12,
        "cluster",
        (
            *DEVICE_PLUGIN,
            "agent/pinfold/daemon/observe/devices.py",
            "agent/pinfold/reconcile/devices.py",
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
            "agent/pinfold/commands/uninstall.py",
            "agent/pinfold/tools/installation/",
            "agent/pinfold/parts/teams/offline_return.py",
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
            "agent/pinfold/commands/checkpoint/importing.py",
            "agent/pinfold/commands/checkpoint/exporting.py",
            "agent/pinfold/enforcement/passes/inheriting_cgroups.py",
            "agent/pinfold/checkpoints/formats/kubelet/",
            "agent/pinfold/tools/installation/unpin.py",
            "agent/pinfold/enforcement/runtime/cri.py",
            "agent/pinfold/checkpoints/kubelet_copies.py",
            "agent/pinfold/enforcement/rules/inheritance.py",
            "agent/pinfold/tools/migration/timing.py",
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
            "agent/pinfold/daemon/enforce/host_isolation.py",
            "agent/pinfold/daemon/pins/confined_units.py",
            "agent/pinfold/isolation/",
            "agent/pinfold/isolation/host_record.py",
            "agent/pinfold/isolation/rules/cpus.py",
            "agent/pinfold/policies/host_confinement.py",
            "agent/pinfold/isolation/rules/isolated_pins.py",
            "agent/pinfold/enforcement/rules/requested_affinity.py",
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
            "agent/pinfold/commands/host_services.py",
            "agent/pinfold/enforcement/target.py",
            "agent/pinfold/daemon/enforce/passes.py",
            "agent/pinfold/enforcement/passes/inheriting_cgroups.py",
            "agent/pinfold/enforcement/passes/last_pass.py",
            "agent/pinfold/pins/own_cgroups.py",
            "agent/pinfold/enforcement/passes/reader.py",
            "agent/pinfold/enforcement/passes/scope.py",
            "agent/pinfold/enforcement/passes/verdicts.py",
            "agent/pinfold/enforcement/cgroups/",
            "agent/pinfold/isolation/service_drop_ins.py",
            "agent/pinfold/pins/drop_in_files.py",
            "agent/pinfold/support/process/service_manager.py",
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
            "agent/pinfold/daemon/gate/plugin.py",
            "agent/pinfold/daemon/gate/waits.py",
            "agent/pinfold/enforcement/start_writer.py",
            "agent/pinfold/support/process/own_",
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
        "9",
        3,
        "cluster",
        (
            "agent/pinfold/parts/queues/accountant/kind_watch.py",
            "agent/pinfold/support/kube/list_watch.py",
            "tests/e2e/inside_queues.py",
        ),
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
            "agent/pinfold/support/kube/client.py",
            "agent/pinfold/support/servers/connections.py",
            "agent/pinfold/support/servers/http.py",
            "charts/pinfold/templates/_accountant.tpl",
            "charts/pinfold/templates/queues",
            "tests/e2e/test_chart_accountant.py",
        ),
    ),
    "kubectl-plugin": Check(
        "10",
        3,
        "cluster",
        (
            "agent/pinfold/tools/kubectl/rules/pinned_size.py",
            "agent/pinfold/occupancy/delivery/kubernetes.py",
            "agent/pinfold/tools/kubectl/",
            "tests/e2e/test_kubectl_plugin.py",
        ),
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
            "agent/pinfold/parts/queues/accountant/forwarding.py",
            "agent/pinfold/parts/queues/accountant/lease.py",
            "agent/pinfold/parts/queues/accountant/replica.py",
            "agent/pinfold/parts/queues/accounting/election.py",
            "agent/pinfold/parts/queues/accounting/resize_check.py",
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
            "agent/pinfold/daemon/gate/late_starts.py",
            "agent/pinfold/reconcile/late_starts.py",
            "tests/e2e/test_agent_down.py",
        ),
    ),
}
