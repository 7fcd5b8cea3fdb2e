"""Deprecated import names: each resolves to its current name and emits a DeprecationWarning.

`agent/__init__.py` calls `find_spec` for the modules that another program imports. A moved module is replaced by a
stub that forwards each name to its current location, so nothing is loaded twice. pinfold's own commands never load
this file.

When you move or rename a released name, add the old one to a table below. tests/compatibility/test_moved.py checks
every name in tests/earlier_names.txt, which lists those of 0.1.0 and 0.2.0. Later names are internal,
unless `pinfold` exports them.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Any

# old module -> current module
MODULES: Mapping[str, str] = {
    "agent.client.node": "agent.client",
    "agent.commands.gc_freeze": "agent.process.gc_freeze",
    "agent.commands.hand_back": "agent.migration.unpin",
    "agent.commands.handover_settings": "agent.migration.settings",
    "agent.commands.interning": "agent.process.interning",
    "agent.commands.state_files": "agent.node.state.direct_access",
    "agent.formats.access_review": "agent.formats.protocols.access_review",
    "agent.formats.admission_review": "agent.formats.protocols.admission_review",
    "agent.formats.allocated_pods": "agent.formats.stored.kubelet_files.allocated_pods",
    "agent.formats.checkpoint": "agent.formats.stored.kubelet_files.checksum",
    "agent.formats.checkpoint_view": "agent.formats.stored.kubelet_files.show",
    "agent.formats.cpu_checkpoint": "agent.formats.stored.kubelet_files.cpu_manager",
    "agent.formats.cpu_owners": "agent.display.cpu_owners",
    "agent.formats.decision_record": "agent.formats.stored.decision_record",
    "agent.formats.derivation": "agent.display.explanation",
    "agent.formats.device_facts": "agent.formats.stored.decision_record",
    "agent.formats.documents": "agent.formats.parsing.documents",
    "agent.formats.evictions": "agent.formats.stored.evictions",
    "agent.formats.explanation": "agent.display.explanation",
    "agent.formats.explanation_text": "agent.display.explanation_text",
    "agent.formats.fields": "agent.formats.parsing.fields",
    "agent.formats.go_cpuset": "agent.formats.stored.kubelet_files.go_types",
    "agent.formats.go_dump": "agent.formats.stored.kubelet_files.go_types",
    "agent.formats.go_durations": "agent.formats.parsing.go_durations",
    "agent.formats.go_json": "agent.formats.stored.kubelet_files.go_json",
    "agent.formats.go_types": "agent.formats.stored.kubelet_files.go_types",
    "agent.formats.grants": "agent.formats.stored.state",
    "agent.formats.heartbeat": "agent.formats.served.heartbeat",
    "agent.formats.host_services": "agent.node.host_services",
    "agent.formats.html_text": "agent.display.page.html_text",
    "agent.formats.interference": "agent.display.interference",
    "agent.formats.invalid_objects": "agent.formats.queues.invalid_objects",
    "agent.formats.invisible": "agent.formats.parsing.invisible",
    "agent.formats.json_reader": "agent.formats.parsing.documents",
    "agent.formats.json_text": "agent.formats.parsing.json_text",
    "agent.formats.kai_settings": "agent.formats.queues.kai_settings",
    "agent.formats.kube_object": "agent.formats.parsing.fields",
    "agent.formats.kubectl_yaml": "agent.formats.parsing.kubectl_yaml",
    "agent.formats.kubelet_export": "agent.formats.stored.kubelet_files.handover",
    "agent.formats.kubelet_files": "agent.formats.stored.kubelet_files",
    "agent.formats.kubelet_files.allocated_pods": "agent.formats.stored.kubelet_files.allocated_pods",
    "agent.formats.kubelet_files.checksum": "agent.formats.stored.kubelet_files.checksum",
    "agent.formats.kubelet_files.cpu_manager": "agent.formats.stored.kubelet_files.cpu_manager",
    "agent.formats.kubelet_files.go_json": "agent.formats.stored.kubelet_files.go_json",
    "agent.formats.kubelet_files.go_types": "agent.formats.stored.kubelet_files.go_types",
    "agent.formats.kubelet_files.handover": "agent.formats.stored.kubelet_files.handover",
    "agent.formats.kubelet_files.memory_manager": "agent.formats.stored.kubelet_files.memory_manager",
    "agent.formats.kubelet_files.show": "agent.formats.stored.kubelet_files.show",
    "agent.formats.kubelet_forms": "agent.formats.stored.kubelet_files.handover",
    "agent.formats.kubelet_import": "agent.formats.stored.kubelet_files.handover",
    "agent.formats.lease": "agent.formats.protocols.lease",
    "agent.formats.manifest_fingerprint": "agent.formats.workloads.manifests",
    "agent.formats.manifests": "agent.formats.workloads.manifests",
    "agent.formats.memory_blocks": "agent.formats.results.allocations",
    "agent.formats.memory_checkpoint": "agent.formats.stored.kubelet_files.memory_manager",
    "agent.formats.node_messages": "agent.formats.served.node_messages",
    "agent.formats.node_pods": "agent.formats.workloads.node_pods",
    "agent.formats.node_resource_topology": "agent.formats.served.node_resource_topology",
    "agent.formats.nri": "agent.formats.protocols.nri",
    "agent.formats.numa_placement": "agent.formats.served.occupancy",
    "agent.formats.numa_status": "agent.formats.results.status",
    "agent.formats.occupancy": "agent.formats.served.occupancy",
    "agent.formats.occupancy_text": "agent.display.occupancy_text",
    "agent.formats.other_schedulers": "agent.formats.queues.other_schedulers",
    "agent.formats.page": "agent.display.page.status_page",
    "agent.formats.page_body": "agent.display.page.status_page",
    "agent.formats.page_machine": "agent.display.page.status_page",
    "agent.formats.page_parts": "agent.display.page.status_page",
    "agent.formats.page_pods": "agent.display.page.status_page",
    "agent.formats.page_style": "agent.display.page.style",
    "agent.formats.page_text": "agent.display.page.html_text",
    "agent.formats.pagination": "agent.formats.protocols.pagination",
    "agent.formats.pod_constraints": "agent.formats.queues.pod_constraints",
    "agent.formats.pod_defaults": "agent.formats.workloads.manifests",
    "agent.formats.pod_fields": "agent.formats.workloads.pod_fields",
    "agent.formats.pod_messages": "agent.formats.workloads.pod_messages",
    "agent.formats.pod_names": "agent.formats.workloads.pod_names",
    "agent.formats.pod_record": "agent.formats.stored.state",
    "agent.formats.pod_templates": "agent.formats.workloads.pod_templates",
    "agent.formats.podresources": "agent.formats.served.podresources",
    "agent.formats.pods": "agent.formats.workloads.pods",
    "agent.formats.pods_fingerprint": "agent.formats.served.node_resource_topology",
    "agent.formats.queue_finding": "agent.policy.dry_run.queue_finding",
    "agent.formats.queue_objects": "agent.formats.queues.queue_objects",
    "agent.formats.queue_pods": "agent.formats.queues.queue_pods",
    "agent.formats.queue_usage": "agent.formats.queues.queue_usage",
    "agent.formats.redaction": "agent.formats.stored.redaction",
    "agent.formats.repair_steps": "agent.formats.results.status",
    "agent.formats.replicas": "agent.policy.dry_run.replicas",
    "agent.formats.resource_lists": "agent.formats.workloads.resource_lists",
    "agent.formats.safe_text": "agent.model.safe_text",
    "agent.formats.scalars": "agent.formats.parsing.documents",
    "agent.formats.state": "agent.formats.stored.state",
    "agent.formats.status": "agent.formats.results.status",
    "agent.formats.status_page": "agent.display.page.status_page",
    "agent.formats.status_page_parts": "agent.display.page.parts",
    "agent.formats.status_page_pods": "agent.display.page.pods",
    "agent.formats.status_page_style": "agent.display.page.style",
    "agent.formats.table": "agent.display.table",
    "agent.formats.terminal_text": "agent.display.terminal_text",
    "agent.formats.topology_json": "agent.formats.results.topology_json",
    "agent.formats.topology_layout": "agent.display.topology_svg",
    "agent.formats.topology_map": "agent.display.page.topology_map",
    "agent.formats.topology_svg": "agent.display.topology_svg",
    "agent.formats.topology_text": "agent.display.topology_text",
    "agent.formats.topology_tree": "agent.display.topology_text",
    "agent.formats.unit_files": "agent.formats.protocols.unit_files",
    "agent.formats.workload_manifests": "agent.formats.queues.workload_manifests",
    "agent.formats.yaml_reader": "agent.formats.parsing.documents",
    "agent.model.devices": "agent.model.podresources",
    "agent.model.lease": "agent.formats.protocols.lease",
    "agent.model.numa": "agent.model.cpuset",
    "agent.model.resources": "agent.model.pod",
    "agent.policy.admission": "agent.policy.admission.pod",
    "agent.policy.admission.draft": "agent.policy.allocation.draft",
    "agent.policy.admission.eligibility": "agent.policy.eligibility",
    "agent.policy.admission.misalignment": "agent.policy.allocation.misalignment",
    "agent.policy.admission.node_fit": "agent.policy.node_fit",
    "agent.policy.admission.pod_level": "agent.policy.allocation.pod_level",
    "agent.policy.admission.result": "agent.policy.allocation.result",
    "agent.policy.admission_draft": "agent.policy.allocation.draft",
    "agent.policy.adopt": "agent.policy.reconcile.adoption",
    "agent.policy.cgroup_intents": "agent.policy.cgroups.intents",
    "agent.policy.cgroup_names": "agent.policy.cgroups.names",
    "agent.policy.cgroup_settings": "agent.policy.cgroups.settings",
    "agent.policy.cgroups.causes": "agent.policy.interference_causes",
    "agent.policy.cgroups.late": "agent.policy.reconcile.late_starts",
    "agent.policy.closest_search": "agent.policy.topologymanager.packing",
    "agent.policy.confinement": "agent.policy.host_units.confinement",
    "agent.policy.cpu_assignment": "agent.policy.cpumanager.assignment",
    "agent.policy.cpu_balance": "agent.policy.cpumanager.balance",
    "agent.policy.cpu_distributed": "agent.policy.cpumanager.assignment",
    "agent.policy.cpu_growth": "agent.policy.cpumanager.growth",
    "agent.policy.cpu_options": "agent.policy.cpumanager.options",
    "agent.policy.cpu_packed": "agent.policy.cpumanager.assignment",
    "agent.policy.cpu_remainder": "agent.policy.cpumanager.balance",
    "agent.policy.cpu_static": "agent.policy.cpumanager.static",
    "agent.policy.device_hints": "agent.policy.topologymanager.devices",
    "agent.policy.device_placement": "agent.policy.reconcile.devices",
    "agent.policy.eviction": "agent.policy.reconcile.eviction",
    "agent.policy.free_hugepages": "agent.policy.memorymanager.hugepages",
    "agent.policy.gpu_request": "agent.policy.pods.kai",
    "agent.policy.hint_family": "agent.policy.topologymanager.hints",
    "agent.policy.hint_intersections": "agent.policy.topologymanager.search",
    "agent.policy.hint_narrowest": "agent.policy.topologymanager.search",
    "agent.policy.hint_preferred": "agent.policy.topologymanager.search",
    "agent.policy.hint_search": "agent.policy.topologymanager.search",
    "agent.policy.hint_tables": "agent.policy.topologymanager.tables",
    "agent.policy.hints": "agent.policy.topologymanager.providers",
    "agent.policy.isolation": "agent.policy.cgroups.drift",
    "agent.policy.judgement": "agent.policy.admission.pod",
    "agent.policy.known_pods": "agent.policy.reconcile.steps",
    "agent.policy.lint_finding": "agent.policy.admission.lint",
    "agent.policy.lint_pod_level": "agent.policy.admission.lint",
    "agent.policy.look": "agent.policy.reconcile.steps",
    "agent.policy.memory_affinity": "agent.policy.memorymanager.placement",
    "agent.policy.memory_count": "agent.policy.memorymanager.tables",
    "agent.policy.memory_growth": "agent.policy.memorymanager.growth",
    "agent.policy.memory_placement": "agent.policy.memorymanager.placement",
    "agent.policy.memory_shrink": "agent.policy.cgroups.pins",
    "agent.policy.memory_split": "agent.policy.memorymanager.tables",
    "agent.policy.memory_static": "agent.policy.memorymanager.static",
    "agent.policy.misalignment": "agent.policy.allocation.misalignment",
    "agent.policy.new_pods": "agent.policy.reconcile.steps",
    "agent.policy.node_packing": "agent.policy.topologymanager.packing",
    "agent.policy.numa_distances": "agent.policy.topologymanager.distances",
    "agent.policy.observation": "agent.policy.reconcile.observation",
    "agent.policy.own_affinity": "agent.policy.host_units.own_affinity",
    "agent.policy.pins": "agent.policy.cgroups.pins",
    "agent.policy.placement": "agent.policy.admission.placements",
    "agent.policy.plan": "agent.policy.reconcile.decide",
    "agent.policy.pod_bounds": "agent.policy.cgroups.intents",
    "agent.policy.pod_events": "agent.policy.reconcile.events",
    "agent.policy.pod_level_admission": "agent.policy.allocation.pod_level",
    "agent.policy.pod_lint": "agent.policy.admission.lint",
    "agent.policy.pod_pool": "agent.policy.allocation.pod_level",
    "agent.policy.pod_resources": "agent.policy.pods.requests",
    "agent.policy.pod_validation": "agent.policy.pods.validation",
    "agent.policy.podresources_view": "agent.policy.podresources",
    "agent.policy.pods.read_back": "agent.policy.cgroups.read_back",
    "agent.policy.policy_machine": "agent.policy.discovery",
    "agent.policy.preemptibility": "agent.policy.pods.kai",
    "agent.policy.qos": "agent.policy.pods.qos",
    "agent.policy.reasons": "agent.policy.admission.explain",
    "agent.policy.reconcile.cpu_tokens": "agent.policy.reconcile.tokens.cpu_tokens",
    "agent.policy.reconcile.device_choice": "agent.policy.reconcile.tokens.device_choice",
    "agent.policy.recovery": "agent.policy.reconcile.adoption",
    "agent.policy.release": "agent.policy.cgroups.intents",
    "agent.policy.removal": "agent.policy.grants",
    "agent.policy.repair": "agent.policy.repair.apply",
    "agent.policy.repair.adoption": "agent.policy.reconcile.adoption",
    "agent.policy.repair_apply": "agent.policy.repair.apply",
    "agent.policy.repair_cpus": "agent.policy.repair.cpus",
    "agent.policy.repair_memory": "agent.policy.repair.memory",
    "agent.policy.repair_plan": "agent.policy.repair.plan",
    "agent.policy.resize": "agent.policy.resize.decide",
    "agent.policy.resize_bubble": "agent.policy.resize.pod_level",
    "agent.policy.resize_containers": "agent.policy.resize.pinned",
    "agent.policy.resize_draft": "agent.policy.resize.draft",
    "agent.policy.resize_events": "agent.policy.reconcile.resize_events",
    "agent.policy.resize_lifecycle": "agent.policy.resize.state",
    "agent.policy.resize_order": "agent.policy.resize.decide",
    "agent.policy.resize_pinned": "agent.policy.resize.pinned",
    "agent.policy.resize_shortfall": "agent.policy.resize.shortfall",
    "agent.policy.resize_terms": "agent.policy.resize.state",
    "agent.policy.resize_validation": "agent.policy.pods.validation",
    "agent.policy.restore": "agent.policy.grants",
    "agent.policy.second": "agent.policy.reconcile.beside_kubelet",
    "agent.policy.systemd_units": "agent.policy.cgroups.systemd_units",
    "agent.policy.topology_manager": "agent.policy.topologymanager.merge",
    "agent.policy.topology_options": "agent.policy.topologymanager.options",
    "agent.policy.unplaced_pods": "agent.policy.reconcile.steps",
    "agent.policy.verdict": "agent.policy.allocation.result",
    "agent.policy.waiting_resizes": "agent.policy.reconcile.steps",
    "agent.policy.wanted_pods": "agent.policy.reconcile.desired",
    "agent.queues.accountant": "agent.queues.accounting.accountant",
    "agent.queues.accountant_resize": "agent.queues.accounting.resize_check",
    "agent.queues.accountant_view": "agent.queues.accounting.view",
    "agent.queues.accounting": "agent.queues.accounting.sources",
    "agent.queues.capacity": "agent.queues.rules.capacity",
    "agent.queues.charge": "agent.queues.rules.charge",
    "agent.queues.cluster": "agent.queues.accounting.cluster",
    "agent.queues.completion": "agent.queues.scheduler.completion",
    "agent.queues.cycle": "agent.queues.scheduler.cycle",
    "agent.queues.deferred_resize": "agent.queues.scheduler.deferred_resize",
    "agent.queues.derivation": "agent.queues.rules.derivation",
    "agent.queues.domains": "agent.queues.scheduler.domains",
    "agent.queues.election": "agent.queues.accounting.election",
    "agent.queues.encode": "agent.queues.output.encode",
    "agent.queues.encode_accountant": "agent.queues.output.encode",
    "agent.queues.fair_share": "agent.queues.rules.fair_share",
    "agent.queues.gang": "agent.queues.scheduler.gang",
    "agent.queues.jobs": "agent.queues.scheduler.jobs",
    "agent.queues.known_objects": "agent.queues.accounting.known_objects",
    "agent.queues.ledger": "agent.queues.accounting.ledger",
    "agent.queues.ledger_file": "agent.queues.accounting.ledger_file",
    "agent.queues.ledger_format": "agent.queues.accounting.ledger_file",
    "agent.queues.ledger_lines": "agent.queues.accounting.ledger_file",
    "agent.queues.ledger_watch": "agent.queues.accounting.ledger_watch",
    "agent.queues.node_fit": "agent.queues.scheduler.node_fit",
    "agent.queues.node_report": "agent.queues.accounting.node_report",
    "agent.queues.node_report_format": "agent.queues.accounting.node_report",
    "agent.queues.node_roll": "agent.queues.accounting.cluster",
    "agent.queues.object_changes": "agent.queues.accounting.known_objects",
    "agent.queues.observed_pods": "agent.queues.rules.workloads",
    "agent.queues.options": "agent.queues.rules.options",
    "agent.queues.order": "agent.queues.rules.order",
    "agent.queues.page": "agent.queues.output.page",
    "agent.queues.page_style": "agent.queues.output.page",
    "agent.queues.quantities": "agent.queues.rules.quantities",
    "agent.queues.queue_status": "agent.queues.accounting.queue_status",
    "agent.queues.reasons": "agent.queues.scheduler.reasons",
    "agent.queues.reclaim": "agent.queues.rules.reclaim",
    "agent.queues.reclaim_decision": "agent.queues.rules.reclaim_decision",
    "agent.queues.reclaim_scenario": "agent.queues.rules.reclaim",
    "agent.queues.reclaim_search": "agent.queues.scheduler.reclaim_search",
    "agent.queues.reclaim_verdict": "agent.queues.rules.reclaim",
    "agent.queues.reported_nodes": "agent.queues.accounting.cluster",
    "agent.queues.reserved": "agent.moved.earlier",
    "agent.queues.resize_admission": "agent.queues.rules.resize_admission",
    "agent.queues.resize_bounds": "agent.queues.rules.resize_admission",
    "agent.queues.resize_growth": "agent.queues.rules.resize_admission",
    "agent.queues.room": "agent.queues.scheduler.room",
    "agent.queues.scenario": "agent.queues.scheduler.scenario",
    "agent.queues.shards": "agent.queues.scheduler.shards",
    "agent.queues.shared_gpus": "agent.queues.scheduler.shared_gpus",
    "agent.queues.simulation": "agent.queues.scheduler.simulation",
    "agent.queues.snapshot": "agent.queues.scheduler.snapshot",
    "agent.queues.solver": "agent.queues.scheduler.solver",
    "agent.queues.status_watch": "agent.queues.accounting.queue_status",
    "agent.queues.steady_shares": "agent.queues.scheduler.steady_shares",
    "agent.queues.take_back": "agent.queues.rules.reclaim_decision",
    "agent.queues.text": "agent.queues.output.text",
    "agent.queues.text_accountant": "agent.queues.output.text",
    "agent.queues.totals": "agent.queues.rules.charge",
    "agent.queues.tree": "agent.queues.rules.tree",
    "agent.queues.turns": "agent.queues.scheduler.turns",
    "agent.queues.victims": "agent.queues.scheduler.victims",
    "agent.queues.violations": "agent.queues.rules.capacity",
    "agent.queues.what_if": "agent.queues.accounting.what_if",
    "agent.queues.workloads": "agent.queues.rules.workloads",
    "agent.replay.capacity_policy": "agent.replay.queues",
    "agent.replay.check_safety": "agent.replay.check",
    "agent.replay.context": "agent.replay.runner",
    "agent.replay.effective_requests": "agent.replay.pods",
    "agent.replay.fair_share": "agent.replay.queues",
    "agent.replay.kinds": "agent.replay.runner",
    "agent.replay.known": "agent.replay.check",
    "agent.replay.pod_qos": "agent.replay.pods",
    "agent.replay.queue_order": "agent.replay.queues",
    "agent.replay.queue_records": "agent.replay.queues",
    "agent.replay.reclaimable": "agent.replay.queues",
    "agent.replay.resize_admission": "agent.replay.queues",
}

# renamed objects: old name -> current name
NAMES: Mapping[str, str] = {
    "agent.commands.handover.HANDED_BACK": "agent.migration.importing.HANDED_BACK",
    "agent.commands.handover.encode_export_marker": "agent.migration.importing.encode_export_marker",
    "agent.commands.handover.has_none_policy": "agent.migration.importing.has_none_policy",
    "agent.commands.handover.read_kubelet_state": "agent.migration.importing.read_kubelet_state",
    "agent.commands.handover_export.compute_rollback_kubelet_settings": (
        "agent.migration.exporting.compute_rollback_kubelet_settings"
    ),
    "agent.commands.handover_export.export_state_to_kubelet": "agent.migration.exporting.export_state_to_kubelet",
    "agent.commands.migrate.MigrationError": "agent.migration.controller.MigrationError",
    "agent.commands.migrate.NodeInfo": "agent.migration.controller.NodeInfo",
    "agent.formats.checkpoint.Verdict": "agent.formats.stored.kubelet_files.checksum.ChecksumResult",
    "agent.formats.checkpoint_view.View": "agent.formats.stored.kubelet_files.show.CheckpointView",
    "agent.formats.derivation.encode": "agent.formats.results.explanation.encode_explanation",
    "agent.formats.derivation.render": "agent.display.explanation_text.render_explanation",
    "agent.formats.explanation.block_objects": "agent.formats.results.allocations.block_objects",
    "agent.formats.interference.encode_measurement": "agent.formats.results.interference.encode_measurement",
    "agent.policy.lint_finding.Severity": "agent.policy.admission.lint.LintSeverity",
    "agent.formats.fields.Fields": "agent.moved.earlier.Fields",
    "agent.formats.kube_object.KubeField": "agent.formats.parsing.fields.Field",
    "agent.formats.kube_object.KubeFieldError": "agent.formats.parsing.fields.FieldError",
    "agent.formats.kubelet_import.pair_notes": "agent.formats.stored.kubelet_files.handover._find_checkpoint_mismatches",
    "agent.formats.kubelet_files.handover.ended_by_whole_cores": "agent.moved.earlier.ended_by_whole_cores",
    "agent.formats.stored.kubelet_files.handover.ended_by_whole_cores": "agent.moved.earlier.ended_by_whole_cores",
    "agent.formats.manifests.ManifestPod": "agent.moved.earlier.ManifestPod",
    "agent.formats.node_pods.accepted": "agent.formats.workloads.node_pods._pod_with_allocated_resources",
    "agent.formats.numa_status.encode_numa": "agent.formats.results.status._encode_numa_nodes",
    "agent.formats.page_machine.render_machine": "agent.display.page.status_page._render_topology",
    "agent.formats.page_machine.render_nodes": "agent.display.page.status_page._render_numa_cards",
    "agent.formats.page_parts.holder": "agent.display.page.parts.render_highlight_attributes",
    "agent.formats.page_parts.listed": "agent.display.page.status_page._format_wrappable_cpu_list",
    "agent.formats.page_parts.pod_cpus": "agent.display.page.parts.get_exclusive_cpus",
    "agent.formats.page_parts.pod_name": "agent.display.page.parts.format_pod_name",
    "agent.formats.page_parts.swatch": "agent.display.page.parts.render_color_swatch",
    "agent.formats.page_parts.why_link": "agent.display.page.parts.render_explain_link",
    "agent.formats.page_pods.render_pods": "agent.display.page.status_page._render_pod_table",
    "agent.formats.pods.MAX_ANNOTATION": "agent.moved.earlier.MAX_ANNOTATION",
    "agent.formats.pods.MAX_CONTAINERS": "agent.moved.earlier.MAX_CONTAINERS",
    "agent.formats.pods.MAX_METADATA": "agent.moved.earlier.MAX_METADATA",
    "agent.formats.pods.MAX_TEXT": "agent.moved.earlier.MAX_TEXT",
    "agent.formats.resource_lists.MAX_RESOURCES": "agent.moved.earlier.MAX_RESOURCES",
    "agent.formats.scalars.resolve": "agent.formats.parsing.documents.resolve",
    "agent.formats.table.cpu_names": "agent.model.plurals.format_cpus",
    "agent.formats.topology_layout.header": "agent.display.topology_svg.format_block_heading",
    "agent.formats.topology_tree.Level": "agent.display.topology_text.TreeLevel",
    "agent.formats.topology_tree.cache_facts": "agent.display.topology_text._format_cache_size",
    "agent.formats.topology_tree.cache_name": "agent.display.topology_text._format_cache_name",
    "agent.model.state.Mark": "agent.model.state.PodProblem",
    "agent.policy.cgroup_intents.Rules": "agent.policy.cgroups.intents.CgroupOptions",
    "agent.policy.admission.explain.why_not_pinned": "agent.moved.earlier.why_not_pinned",
    "agent.policy.cpu_distributed.pick_distributed": "agent.moved.earlier.pick_distributed",
    "agent.policy.cpu_packed.best_fit": "agent.policy.cpumanager.assignment._sort_by_fewest_free_cpus",
    "agent.policy.cpu_packed.numa_order": "agent.policy.cpumanager.assignment._sort_available_numa_nodes",
    "agent.policy.cpu_packed.pick_packed": "agent.moved.earlier.pick_packed",
    "agent.policy.cpu_remainder.NEVER": "agent.policy.cpumanager.balance._NEVER",
    "agent.policy.cpu_remainder.Remainder": "agent.policy.cpumanager.balance._RemainderDistributionSearch",
    "agent.policy.cpu_remainder.one_by_one": "agent.policy.cpumanager.balance._remainder_cost_lower_bound",
    "agent.policy.cpu_static.whole_cores": "agent.policy.cpumanager.static.filter_to_whole_cores",
    "agent.policy.eligibility.Claims": "agent.policy.eligibility.ExclusiveRequests",
    "agent.policy.eligibility.claims": "agent.policy.eligibility.exclusive_requests",
    "agent.policy.hint_family.Found": "agent.policy.topologymanager.hints.SearchResult",
    "agent.policy.hint_family.Need": "agent.policy.topologymanager.hints.Requirement",
    "agent.policy.hint_family.Offer": "agent.policy.topologymanager.hints.MergeHints",
    "agent.policy.hint_narrowest.narrowest": "agent.policy.topologymanager.search.search_narrowest",
    "agent.policy.hint_narrowest.narrowest_size": "agent.policy.topologymanager.search._search_min_numa_node_count",
    "agent.policy.hint_narrowest.slack_of": "agent.policy.topologymanager.search._compute_spare_capacity",
    "agent.policy.judgement.judge": "agent.policy.admission.pod.admit_pod",
    "agent.policy.lint_finding.Finding": "agent.policy.admission.lint.LintFinding",
    "agent.policy.lint_pod_level.lint_pod_level": "agent.policy.admission.lint._lint_pod_level_resources",
    "agent.policy.lint_pod_level.wants_exclusive": "agent.policy.admission.lint._appears_to_request_exclusive_cpus",
    "agent.policy.look.Look": "agent.policy.reconcile.steps.Reconciliation",
    "agent.policy.memory_affinity.breaks_groups": "agent.policy.topologymanager.providers.breaks_groups",
    "agent.policy.observation.Event": "agent.policy.reconcile.observation.DecisionKind",
    "agent.policy.observation.Wanted": "agent.policy.reconcile.observation.DesiredPod",
    "agent.policy.occupancy.Origin": "agent.policy.occupancy.NodeIdentity",
    "agent.policy.pins.Step": "agent.policy.cgroups.pins.PinStep",
    "agent.policy.pod_bounds.PodBounds": "agent.policy.cgroups.kubelet_quotas.PodRequestAndLimits",
    "agent.policy.pod_bounds.pod_bounds": "agent.policy.cgroups.kubelet_quotas.compute_pod_request_and_limits",
    "agent.policy.reconcile.beside_kubelet.pins_follow": "agent.moved.earlier.pins_follow",
    "agent.policy.reconcile.beside_kubelet.pins_stay": "agent.moved.earlier.pins_stay",
    "agent.policy.reconcile.beside_kubelet.pins_wait": "agent.moved.earlier.pins_wait",
    "agent.policy.repair.cpus.repair_cpus": "agent.moved.earlier.repair_cpus",
    "agent.policy.repair_apply.WAITING_MARKS": "agent.moved.earlier.WAITING_MARKS",
    "agent.policy.repair_cpus.repair_cpus": "agent.moved.earlier.repair_cpus",
    "agent.policy.repair_plan.Rule": "agent.policy.repair.plan.RepairRule",
    "agent.policy.repair_plan.Step": "agent.policy.repair.plan.RepairStep",
    "agent.policy.resize.NEVER": "agent.policy.resize.decide._NEVER",
    "agent.policy.resize.ResizeVerdict": "agent.policy.resize.decide.ResizeResult",
    "agent.policy.resize.judge_resize": "agent.policy.resize.decide.decide_resize",
    "agent.policy.resize_bubble.resize_bubble": "agent.policy.resize.pod_level.resize_pod_level",
    "agent.policy.resize_containers.resize_containers": "agent.policy.resize.pinned._resize_containers",
    "agent.policy.resize_order.increases": "agent.policy.resize.decide._increases_requests",
    "agent.policy.resize_pinned.floor_of": "agent.policy.resize.pinned._minimum_allocation",
    "agent.policy.resize_pinned.resizable": "agent.policy.resize.pinned._app_and_sidecar_containers",
    "agent.policy.resize_terms.EFFECTIVE": "agent.moved.earlier.EFFECTIVE",
    "agent.policy.resize_terms.RESIZE_IN_PROGRESS": "agent.policy.resize.state._RESIZE_IN_PROGRESS",
    "agent.policy.second.SECOND_SOURCES": "agent.policy.reconcile.beside_kubelet.KUBELET_SOURCES",
    "agent.policy.second.after_resize": "agent.moved.earlier.after_resize",
    "agent.policy.second.is_second": "agent.policy.reconcile.beside_kubelet.admitted_by_kubelet",
    "agent.policy.verdict.Verdict": "agent.policy.allocation.result.AdmissionResult",
    "agent.queues.accountant.Unready": "agent.queues.accounting.resize_check.Unready",
    "agent.queues.accountant.decide": "agent.queues.accounting.resize_check.decide",
    "agent.queues.accountant.refuse_growth": "agent.queues.accounting.resize_check.refuse_growth",
    "agent.queues.accountant_view.cluster_allocatable": "agent.moved.earlier.cluster_allocatable",
    "agent.queues.charge.Amounts": "agent.queues.rules.charge.QueueAmounts",
    "agent.queues.derivation.Rule": "agent.queues.rules.derivation.QueueRule",
    "agent.queues.derivation.Step": "agent.queues.rules.derivation.QueueStep",
    "agent.queues.election.look": "agent.queues.accounting.election.next_standing",
    "agent.queues.encode.encode_event": "agent.queues.output.encode._encode_event",
    "agent.queues.encode.encode_share": "agent.queues.output.encode._encode_share",
    "agent.queues.encode.encode_take_back": "agent.queues.output.encode._encode_reversible_reclaim",
    "agent.queues.encode.encode_violation": "agent.queues.output.encode._encode_violation",
    "agent.queues.encode_accountant.encode_job": "agent.queues.output.encode._encode_job",
    "agent.queues.jobs.jobs_from": "agent.moved.earlier.jobs_from",
    "agent.queues.jobs.jobs_of": "agent.moved.earlier.jobs_of",
    "agent.queues.node_roll.NodeRoll": "agent.queues.accounting.cluster.NodeRegistry",
    "agent.queues.observed_pods.ObservedPods": "agent.queues.accounting.cluster.ObservedPods",
    "agent.queues.observed_pods.PodChanges": "agent.queues.accounting.known_objects.PodChanges",
    "agent.queues.observed_pods.pod_changes": "agent.queues.accounting.known_objects.pod_changes",
    "agent.queues.reclaim_scenario.Scenario": "agent.queues.rules.reclaim.ReclaimScenario",
    "agent.queues.reclaim_search.propose": "agent.moved.earlier.propose",
    "agent.queues.reclaim_verdict.Level": "agent.queues.rules.reclaim.QueueLevel",
    "agent.queues.reclaim_verdict.Taken": "agent.queues.rules.reclaim.AllowedVictim",
    "agent.queues.reclaim_verdict.Verdict": "agent.queues.rules.reclaim.ReclaimResult",
    "agent.queues.reclaim_verdict.deepest_level": "agent.queues.rules.reclaim._find_diverging_queues",
    "agent.queues.reclaim_verdict.fit_step": "agent.queues.rules.reclaim._check_within_bounds",
    "agent.queues.reclaim_verdict.over_step": "agent.queues.rules.reclaim._check_exceeds_bound",
    "agent.queues.reclaim_verdict.priority_step": "agent.queues.rules.reclaim._explain_priority_check",
    "agent.queues.reserved.Reserved": "agent.queues.accounting.ledger.Reserved",
    "agent.queues.resize_admission.Mode": "agent.queues.rules.resize_admission.AdmissionMode",
    "agent.queues.resize_bounds.Bound": "agent.queues.rules.resize_admission._LimitOrQuota",
    "agent.queues.resize_bounds.checked_queues": "agent.moved.earlier.checked_queues",
    "agent.queues.resize_bounds.checks": "agent.queues.rules.resize_admission._check_limits_and_quotas",
    "agent.queues.resize_bounds.room": "agent.queues.rules.resize_admission._compute_headroom",
    "agent.queues.simulation.Event": "agent.queues.scheduler.cycle.SimulatedEvent",
    "agent.queues.simulation.EventKind": "agent.queues.scheduler.cycle.EventKind",
    "agent.queues.simulation.Outcome": "agent.queues.scheduler.simulation.SimulationOutcome",
    "agent.queues.snapshot.cluster_total": "agent.moved.earlier.cluster_total",
    "agent.queues.snapshot.quantities_of": "agent.queues.rules.charge.quantities_of",
    "agent.queues.tree.Refusal": "agent.queues.rules.tree.QueueRefusal",
    "agent.queues.violations.Violation": "agent.queues.rules.capacity.BoundViolation",
    "agent.replay.capacity_policy.replay": "agent.replay.queues.capacity_policy",
    "agent.replay.check_safety.unsafe_ops": "agent.replay.check._find_scenario_violation",
    "agent.replay.check_safety.unsafe_pick": "agent.replay.check._find_cpu_selection_violation",
    "agent.replay.effective_requests.replay": "agent.replay.pods.effective_requests",
    "agent.replay.fair_share.replay": "agent.replay.queues.fair_share",
    "agent.replay.kinds.MODULES": "agent.moved.earlier.REPLAY_MODULES",
    "agent.replay.known.known_difference": "agent.replay.check._find_known_difference",
    "agent.replay.node.triples": "agent.replay.node._encode_memory_blocks",
    "agent.replay.pod_qos.replay": "agent.replay.pods.qos_classes",
    "agent.replay.queue_order.replay": "agent.replay.queues.queue_order",
    "agent.replay.queue_records.quantities": "agent.replay.queues._decode_quantities",
    "agent.replay.queue_records.queue_share": "agent.replay.queues._decode_queue_share",
    "agent.replay.queue_records.queue_shares": "agent.replay.queues._decode_queue_shares",
    "agent.replay.reclaimable.replay": "agent.replay.queues.reclaim_scenario",
    "agent.replay.resize_admission.replay": "agent.replay.queues.resize_admission",
    # constants that a module no longer imports
    "agent.formats.decision_record.HELD_BY": "agent.policy.node_fit.HELD_BY",
    "agent.formats.explanation.INVALID_POD": "agent.policy.admission.pod.INVALID_POD",
    "agent.formats.explanation.NEEDS_POD_SCOPE": "agent.policy.admission.lint.NEEDS_POD_SCOPE",
    "agent.formats.interference.WHOLE_POD": "agent.policy.cgroups.interference.WHOLE_POD",
    "agent.formats.pod_templates.MAX_TEXT": "agent.moved.earlier.MAX_TEXT",
    "agent.formats.queue_pods.MAX_ANNOTATION": "agent.moved.earlier.MAX_ANNOTATION",
    "agent.formats.status_page.POD_MARKS": "agent.display.table.POD_MARKS",
    "agent.formats.status_page.WHOLE_POD": "agent.policy.cgroups.interference.WHOLE_POD",
    "agent.formats.workload_manifests.PRIORITY_CLASS_LABEL": "agent.policy.pods.kai.PRIORITY_CLASS_LABEL",
    "agent.policy.admission.NO_HINTS": "agent.policy.topologymanager.devices.NO_HINTS",
    "agent.policy.admission.advice.HELD_BY": "agent.policy.node_fit.HELD_BY",
    "agent.policy.admission.pod.NO_HINTS": "agent.policy.topologymanager.devices.NO_HINTS",
    "agent.policy.admission.pod.POD": "agent.policy.cpumanager.isolated.POD",
    "agent.policy.cpu_balance.NEVER": "agent.policy.cpumanager.balance._NEVER",
    "agent.policy.reconcile.steps.RESIZE_SHORT": "agent.policy.reconcile.beside_kubelet.RESIZE_SHORT",
    "agent.policy.resize.init_containers.MEMORY": "agent.model.pod.MEMORY",
    "agent.queues.accountant.NO_AMOUNTS": "agent.queues.rules.charge.NO_AMOUNTS",
    "agent.queues.accountant.POD_GROUP_ANNOTATION": "agent.model.queue.POD_GROUP_ANNOTATION",
    "agent.queues.charge.DEVICES": "agent.policy.pods.kai.DEVICES",
    "agent.queues.charge.FRACTION": "agent.policy.pods.kai.FRACTION",
    "agent.queues.charge.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.completion.PREEMPTIBILITY_LABEL": "agent.policy.pods.kai.PREEMPTIBILITY_LABEL",
    "agent.queues.completion.PRIORITY_CLASS_LABEL": "agent.policy.pods.kai.PRIORITY_CLASS_LABEL",
    "agent.queues.jobs.FRACTION": "agent.policy.pods.kai.FRACTION",
    "agent.queues.jobs.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.node_fit.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.observed_pods.UNPLACED": "agent.queues.accounting.sources.UNPLACED",
    "agent.queues.output.text.UNLIMITED": "agent.model.queue.UNLIMITED",
    "agent.queues.rules.charge.DEVICES": "agent.policy.pods.kai.DEVICES",
    "agent.queues.rules.charge.FRACTION": "agent.policy.pods.kai.FRACTION",
    "agent.queues.rules.charge.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.scheduler.jobs.FRACTION": "agent.policy.pods.kai.FRACTION",
    "agent.queues.scheduler.jobs.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.scheduler.node_fit.MEMORY_MIB": "agent.policy.pods.kai.MEMORY_MIB",
    "agent.queues.simulation.ZERO": "agent.model.queue.ZERO",
    "agent.queues.text.UNLIMITED": "agent.model.queue.UNLIMITED",
}

# current class or function -> the old and new names of its members, fields and parameters
INSIDE: Mapping[str, Mapping[str, str]] = {
    "agent.formats.parsing.fields.FieldError": {"problem": "why"},
    "agent.formats.stored.kubelet_files.go_types.GoCPUSetError": {"why": "reason"},
    "agent.formats.stored.kubelet_files.handover.Forms": {"bubbles": "pod_entries"},
    "agent.formats.queues.queue_objects.QueueObjectError": {"place": "location"},
    "agent.policy.allocation.draft.AdmissionDraft": {"bubble": "pod_cpus"},
    "agent.policy.admission.explain.Derivation": {"claims": "exclusive_requests"},
    "agent.policy.allocation.pod_level.slice_cpus": {"bubble": "pod_cpus"},
    "agent.policy.cpumanager.assignment.PickOptions": {"spread_cores": "distribute_across_cores"},
    "agent.policy.reconcile.events.PodEvents": {"look": "update"},
    "agent.policy.reconcile.steps.Reconciliation": {"judge": "admit"},
    "agent.policy.reconcile.steps.admit_new": {"look": "run"},
    "agent.policy.reconcile.steps.follow_known": {"look": "run"},
    "agent.policy.reconcile.steps.place": {"look": "run"},
    "agent.policy.reconcile.steps.release_unknown": {"look": "run"},
    "agent.policy.reconcile.steps.try_resizes": {"look": "run"},
    "agent.policy.resize.draft.ResizeDraft": {"bubble": "pod_cpus"},
    "agent.queues.accounting.accountant.Accountant": {"hear": "mark_alive"},
    "agent.queues.accounting.cluster.NodeRegistry": {"hear": "mark_alive", "unhear": "mark_stale"},
    "agent.queues.accounting.ledger.Reservation": {"hold": "agent.moved.earlier.reservation_hold"},
    "agent.queues.accounting.ledger.Reserved": {"plus": "agent.moved.earlier.reserved_plus"},
    "agent.queues.accounting.queue_status.StatusWatch": {"look": "update"},
    "agent.queues.rules.tree.ancestry": {"shares": "queues"},
}

# classes whose arguments are now keyword-only, but used to be positional
BY_PLACE = ("agent.model.occupancy.PodOccupancy",)


def find_spec(name: str, path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the import spec for a module that was moved or has deprecated names; otherwise None."""
    if name not in MODULES and name not in _CHANGED:
        return None
    spec = PathFinder.find_spec(name, path)
    if spec is None:
        return ModuleSpec(name, _StubLoader(), is_package=name in _PACKAGES)
    if isinstance(spec.loader, SourceFileLoader):
        spec.loader = _DeprecatedAliasLoader(spec.name, spec.loader.path)
    return spec


class _StubLoader(Loader):
    """The loader of a moved module. It creates a stub that forwards to the new location."""

    def exec_module(self, module: ModuleType) -> None:
        _add_deprecated_aliases(module)


class _DeprecatedAliasLoader(SourceFileLoader):
    """A module loader that adds deprecated aliases after the module is executed."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_deprecated_aliases(module)


def _add_deprecated_aliases(module: ModuleType) -> None:
    vars(module)["__getattr__"] = functools.partial(_resolve_deprecated_name, module.__name__)
    for place, names in INSIDE.items():
        home, _, name = place.rpartition(".")
        if home == module.__name__:
            found = getattr(module, name)
            if isinstance(found, FunctionType):
                setattr(module, name, _accept_legacy_kwargs(found, names))
                continue
            for earlier, now in names.items():
                setattr(found, earlier, _DeprecatedAlias(f"{place}.{earlier}", now))
            if set(names.values()) & set(inspect.signature(found).parameters):
                found.__init__ = _accept_legacy_kwargs(found.__init__, names)
    for place in BY_PLACE:
        home, _, name = place.rpartition(".")
        if home == module.__name__:
            getattr(module, name).__init__ = _accept_positional_args(getattr(module, name).__init__)


def _resolve_deprecated_name(module: str, name: str) -> Any:
    """Resolve the deprecated `module.name` to the current object, with a warning."""
    if name == "__all__":
        return _list_public_names(module)
    earlier = f"{module}.{name}"
    now = NAMES.get(earlier) or (f"{MODULES[module]}.{name}" if module in MODULES else "")
    home, _, new_name = now.rpartition(".")
    if name.startswith("_") or not now or not hasattr(importlib.import_module(home), new_name):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    warnings.warn(f"{earlier} is now {now}", DeprecationWarning, stacklevel=2)
    return getattr(sys.modules[home], new_name)


def _list_public_names(module: str) -> list[str]:
    """Return the names for a star import, which would otherwise miss all that `__getattr__` provides."""
    names = set(vars(sys.modules[module]))
    if module in MODULES:
        names.update(vars(importlib.import_module(MODULES[module])))
    for earlier in NAMES:
        home, _, name = earlier.rpartition(".")
        if home == module:
            names.add(name)
    return sorted(name for name in names if not name.startswith("_"))


class _DeprecatedAlias:
    """A descriptor for the deprecated name of a class member.

    now: the current member's name, or the dotted path of a function in earlier.py.
    """

    def __init__(self, earlier: str, now: str) -> None:
        self._earlier, self._now = earlier, now

    def __get__(self, instance: object, owner: type) -> Any:
        warnings.warn(f"{self._earlier} is now {self._now}", DeprecationWarning, stacklevel=2)
        home, _, name = self._now.rpartition(".")
        if home:
            return getattr(importlib.import_module(home), name).__get__(instance, owner)
        return getattr(owner if instance is None else instance, name)


def _accept_legacy_kwargs(function: Callable[..., Any], names: Mapping[str, str]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if names.keys().isdisjoint(kwargs):
            return function(*args, **kwargs)
        return function(*args, **{names.get(name, name): value for name, value in kwargs.items()})

    return call


def _accept_positional_args(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it also accepts its keyword-only arguments by position."""
    signature = inspect.signature(function)
    parameters = [each.replace(kind=each.POSITIONAL_OR_KEYWORD) for each in signature.parameters.values()]
    placed = signature.replace(parameters=parameters)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if len(args) == 1:
            return function(*args, **kwargs)
        itself, *others = placed.bind(*args, **kwargs).arguments.items()
        return function(itself[1], **dict(others))

    vars(call)["__signature__"] = placed
    return call


_PACKAGES = {module.rpartition(".")[0] for module in MODULES}
_CHANGED = {place.rpartition(".")[0] for place in (*NAMES, *INSIDE, *BY_PLACE)}  # includes current modules
for _name in (_CHANGED | MODULES.keys()) & set(sys.modules):  # already imported by pinfold's own modules
    _add_deprecated_aliases(sys.modules[_name])
