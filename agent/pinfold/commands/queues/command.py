"""The `pinfold queues` commands, which evaluate object files locally or query an accountant (`--server`)."""

import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
lazy import logging
lazy from dataclasses import replace

import click

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.commands.queues.options import add_query_options, in_quota_priority_option, is_set_on_command_line
from pinfold.errors import BadInputError
from pinfold.model.queue import SCHEDULER_NAME
from pinfold.support.output import print_line
from pinfold.support.progress import report_progress
lazy from pinfold.commands.queues.context import (
    ParsedQueueInput,
    QueueCommandContext,
    add_default_namespace,
    print_snapshot_warnings,
)
lazy from pinfold.commands.queues.serve import serve
lazy from pinfold.config.load import load
lazy from pinfold.config.resolve.ignored import find_ignored_settings
lazy from pinfold.config.resolve.ineffective import find_ineffective_settings
lazy from pinfold.model.pod import Pod
lazy from pinfold.model.versions import ResizeRule
lazy from pinfold.parts.queues.accounting.known_objects import KnownObjects, compare
lazy from pinfold.parts.queues.accounting.queue_status import larger_charge, share_charge
lazy from pinfold.parts.queues.accounting.unchecked import find_unknown_input
lazy from pinfold.parts.queues.accounting.what_if import resized
lazy from pinfold.parts.queues.display.encode import (
    encode_answer,
    encode_order,
    encode_outcome,
    encode_resize,
    encode_snapshot,
    encode_step,
)
lazy from pinfold.parts.queues.display.text import (
    answer_lines,
    fair_share_lines,
    order_lines,
    resize_lines,
    simulation_lines,
    status_lines,
)
lazy from pinfold.parts.queues.formats.queue_objects import with_usable_parts
lazy from pinfold.parts.queues.rules.capacity import violations
lazy from pinfold.parts.queues.rules.charge import index_resize_rules
lazy from pinfold.parts.queues.rules.resize_admission import ResizeOptions, decide_resize, status_charge
lazy from pinfold.parts.queues.simulator.completion import completed, find_job_without_pods
lazy from pinfold.parts.queues.simulator.cycle import ask
lazy from pinfold.parts.queues.simulator.jobs import Job, job_named
lazy from pinfold.parts.queues.simulator.reasons import queue_order
lazy from pinfold.parts.queues.simulator.shards import Part, part_of, shard_of_job
lazy from pinfold.parts.queues.simulator.simulation import simulate
lazy from pinfold.parts.queues.simulator.snapshot import take_snapshot
lazy from pinfold.pods.formats.pods import encode_pod
lazy from pinfold.support.log import configure_logging, log_event


@click.group(cls=CommandGroup)
def command() -> None:
    """Show queue quotas and fair shares, check resizes, and predict reclaim.

    FILE contains KAI-Scheduler Queues and PodGroups, PriorityClasses, Pods and Nodes in YAML or JSON, as written by
    `kubectl get -o yaml`. Use - for standard input. KAI's SchedulingShard and Config objects provide defaults for the
    options. The exit status is 2 if part of the input is invalid. With --server, the commands query a running
    accountant (`pinfold queues serve`) instead. Without FILE, they query that of the local agent.
    See `pinfold docs queues`.

    \b
    Example:
      pinfold queues status cluster.yaml
    """


@command.command("serve")
@add_config_options
@click.option("-v", "--verbose", is_flag=True, help="Enable debug logging.")
def serve_command(config: Path | None, flags: tuple[str, ...], verbose: bool) -> int:
    """Run the queue accountant.

    The accountant serves the resize admission webhook, the query API, metrics and the queue page. It reads objects from
    files or the API server, and receives node reports. All settings are in the `queues` section of the configuration.
    Send SIGTERM to stop it. See `pinfold docs accountant`.

    \b
    A configuration for a cluster:
      queues:
        apiserver: true
        objects: [/etc/pinfold/queues]
        stateDirectory: /var/lib/pinfold-queues
        webhook: {port: 9443, certificate: /tls/tls.crt, key: /tls/tls.key}

    \b
    Examples:
      pinfold queues serve --set queues.objects='[/etc/pinfold/queues]'
      pinfold queues serve --config queues.yaml
    """
    configure_logging(verbose=verbose)
    loaded = load(config, parse_config_overrides(flags))
    for problem in (*find_ignored_settings(loaded), *find_ineffective_settings(loaded)):
        log_event(logging.getLogger("pinfold"), logging.WARNING, "configuration", problem=problem)
    serve(loaded.config)
    return 0


@command.command()
@add_query_options(("files", "order", "in_quota_priority"))
@click.option("--queue", "name", help="Show how the fair share of this queue is derived.")
@click.option(
    "--order", is_flag=True, help="Show the order in which queues are scheduled, and the reason for that order."
)
@in_quota_priority_option
def status(context: QueueCommandContext, name: str | None, order: bool) -> int:
    """Show each queue's allocation, quota, fair share and limit.

    On a terminal, the table omits columns to fit. With -o wide, or in a pipe, it is complete.

    \b
    Examples:
      pinfold queues status cluster.yaml
      pinfold queues status cluster.yaml --queue vision
      pinfold queues status --server http://127.0.0.1:9558
      kubectl get queues,podgroups,priorityclasses,pods,nodes -A -o json | pinfold queues status -
    """
    if context.client is not None:
        path, query = ("/v1/queues", {}) if name is None else ("/v1/queue", {"name": name})
        if context.shard:
            query["shard"] = context.shard
        context.print_server_response(context.client.get(path, **query, **context.encode_output_query()))
        return 0
    reading = context.read_queue_snapshot()
    snapshot = reading.snapshot
    if name is not None and order:
        print_line("warning: --order has no effect with --queue; use one of them", err=True)
    if name is not None or order:
        print_snapshot_warnings(snapshot)
    if name is not None:
        if name not in snapshot.tree.queues:
            raise BadInputError(
                f"queue {name} was not found in the input files, or is invalid", hint="omit --queue to list all queues"
            )
        steps = snapshot.fair.derivation(snapshot.tree, name)
        context.print_shard_result(
            snapshot.part,
            lambda: [encode_step(step) for step in steps],
            lambda: fair_share_lines(snapshot.tree, snapshot.shares, snapshot.fair, name),
        )
        return reading.compute_exit_status(0)
    if order:
        turns = queue_order(snapshot.tree, snapshot.jobs, snapshot.shares, snapshot.total, reading.options)
        context.print_shard_result(snapshot.part, lambda: encode_order(turns), lambda: order_lines(turns))
        return reading.compute_exit_status(0)
    found = list(violations(snapshot.shares, reading.options.profile))
    context.print_shard_result(
        snapshot.part,
        lambda: encode_snapshot(snapshot, found),
        lambda: status_lines(snapshot, found, width=context.width),
    )
    return reading.compute_exit_status(0)


@command.command("check-resize")
@add_query_options(("strict", "scheduler_name"))
@click.option("--pod", "name", required=True, metavar="[NAMESPACE/]NAME", help="Pod to resize.")
@click.option(
    "--set",
    "sizes",
    multiple=True,
    metavar="CONTAINER.RESOURCE=AMOUNT",
    help="New request for a container. Omit CONTAINER for a pod-level request.",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Reject every upsize in a queue with a finite limit or quota (KAI's blockUpsizeOnBoundedQueues).",
)
@click.option(
    "--scheduler-name",
    default=SCHEDULER_NAME,
    help="Name of the KAI scheduler. With this option, pods of other schedulers are not checked, even if they have a pod group.",
)
def check_resize(
    context: QueueCommandContext, name: str, sizes: tuple[str, ...], strict: bool, scheduler_name: str
) -> int:
    """Check whether a pod's queues allow an in-place resize.

    If the resize is rejected, show the queue that rejects it and exit with status 1. A queue's allocation is the sum of the
    requests of its pods in the input. If the input has only the pod to resize, it is at least that in Queue.status.

    \b
    Examples:
      pinfold queues check-resize cluster.yaml --pod prod/web --set main.cpu=4 --set main.memory=8Gi
      kubectl get pod web -n prod -o json | pinfold queues check-resize - --pod prod/web --set main.cpu=4 --server http://127.0.0.1:9558
    """
    if context.client is not None:
        wanted = _parse_resize_requests(sizes)
        question: dict[str, object] = {"pod": add_default_namespace(name), "set": wanted}
        if context.files:
            before = _find_pod(context.read_all_objects().pods, name)
            question = {"oldPod": encode_pod(before), "newPod": encode_pod(resized(before, wanted))}
        text = context.client.post("/v1/check-resize", question, **context.encode_output_query())
        return 0 if context.print_server_response(text)["allowed"] else 1
    objects = with_usable_parts(context.read_all_objects())
    objects = completed(objects, part_of(objects), context.options.profile, time.time())
    old = _find_pod(objects.pods, name)
    part = Part(settings=part_of(objects, context.shard).settings)  # the resize check uses the queues of all shards
    options = context.options.with_settings(part.settings, context.given)
    snapshot = take_snapshot(objects, options, context.total, part)
    charges = {each: share_charge(share) for each, share in snapshot.shares.items()}
    if len(objects.pods) == 1:
        queues = snapshot.tree.queues
        charges = {each: larger_charge(charge, status_charge(queues[each])) for each, charge in charges.items()}
    checks_others = not is_set_on_command_line("scheduler_name")
    if checks_others:
        scheduler_name = part.scheduler_name
    if not is_set_on_command_line("strict"):
        strict = objects.settings.get("blockUpsizeOnBoundedQueues") is True
    resize = ResizeOptions(
        scheduler_name,
        objects.settings.get("validateQuota") is not False,
        strict,
        other_schedulers=checks_others,
        rule=index_resize_rules(objects.nodes).get(old.node_name, ResizeRule.PER_CONTAINER),
    )
    preemptible = False if old.namespaced_name in snapshot.protected else None
    new = resized(old, _parse_resize_requests(sizes))
    answer = decide_resize(old, new, snapshot.directory, resize, charges, preemptible=preemptible)
    print_snapshot_warnings(snapshot)
    unknown = find_unknown_input(compare(KnownObjects.none(), objects).known, part.queue_label, scheduler_name)
    if why := unknown.affecting(old, answer):
        answer = replace(answer, allowed=False, message=f"pod {old.namespaced_name}: cannot be checked: {why}")
    context.print_shard_result(Part(), lambda: encode_resize(answer), lambda: resize_lines(answer, old, new))
    return ParsedQueueInput(objects, snapshot, options).compute_exit_status(0 if answer.allowed else 1)


@command.command(short_help="Show whether a job is scheduled, and which pods it evicts.")
@add_query_options(reclaim=True)
@click.option(
    "--job",
    "name",
    required=True,
    metavar="[NAMESPACE/]PODGROUP",
    help="Name of the pod group, its workload or one of its pods.",
)
def reclaim(context: QueueCommandContext, name: str) -> int:
    """Show whether a job is scheduled in the next cycle, and which pods are evicted for it.

    If the job is not scheduled, show the reason and exit with status 1. The command warns if two queues would reclaim from
    each other forever, which --forbid-take-back prevents. `pinfold queues simulate` also detects longer loops.

    For a manifest that is not applied yet, the pod group is derived from these keys of the workload or its pods:

    \b
    Labels:
      kai.scheduler/queue (or project)
      kai.scheduler/preemptibility
      priorityClassName
    Annotations:
      kai.scheduler/preemption-delay
      kai.scheduler/staleness-grace-period
      kai.scheduler/skip-podgrouper
    Annotations, not in a pod template:
      kai.scheduler/batch-min-member
      kai.scheduler/topology
      kai.scheduler/topology-required-placement
      kai.scheduler/topology-preferred-placement

    To use your own PodGroup, name it in the annotation pod-group-name; a workload other than a Pod also needs
    kai.scheduler/skip-podgrouper: "true". If KAI's Config sets defaultPrioritiesConfigMapName, add that ConfigMap to the input.

    \b
    Examples:
      pinfold queues reclaim cluster.yaml --job research/train-7 --in-quota-priority
    """
    if context.client is not None:
        asked = {"job": add_default_namespace(name), **context.encode_request_options()}
        text = context.client.post("/v1/reclaim", asked, **context.encode_output_query())
        return 0 if context.print_server_response(text)["possible"] else 1
    reading = context.read_queue_snapshot(name)
    snapshot = reading.snapshot
    print_snapshot_warnings(snapshot)
    job = _find_job(reading, name)
    report_progress(f"searching for room for {job.name}")
    found = ask(
        job.name,
        snapshot.tree,
        snapshot.jobs if job in snapshot.jobs else (*snapshot.jobs, job),
        snapshot.shares,
        snapshot.total,
        snapshot.room,
        reading.options,
        time.time(),
    )
    context.print_shard_result(snapshot.part, lambda: encode_answer(found), lambda: answer_lines(found))
    return reading.compute_exit_status(0 if found.event is not None else 1)


@command.command("simulate")
@add_query_options(reclaim=True)
@click.option("--rounds", type=click.IntRange(1, 10_000), default=100, help="Maximum number of scheduling cycles.")
def simulate_command(context: QueueCommandContext, rounds: int) -> int:
    """Simulate scheduling cycles until the allocations are stable.

    The exit status is 1 if jobs evict each other in an endless loop.

    \b
    Examples:
      pinfold queues simulate cluster.yaml --in-quota-priority
    """
    if context.client is not None:
        text = context.client.post(
            "/v1/simulate", {"rounds": rounds, **context.encode_request_options()}, **context.encode_output_query()
        )
        return 1 if context.print_server_response(text)["looped"] else 0
    reading = context.read_queue_snapshot()
    snapshot = reading.snapshot
    print_snapshot_warnings(snapshot)
    report_progress("simulating the scheduler")
    outcome = simulate(
        snapshot.tree, snapshot.jobs, snapshot.total, reading.options, rounds, snapshot.room, time.time()
    )
    counts = Counter(back.kind.value for event in outcome.events for back in event.take_backs)
    context.print_shard_result(
        snapshot.part,
        lambda: encode_outcome(outcome, counts),
        lambda: simulation_lines(snapshot.tree, outcome, counts, width=context.width, total=snapshot.total),
    )
    return reading.compute_exit_status(1 if outcome.looped else 0)


def _find_pod(pods: Sequence[Pod], name: str) -> Pod:
    wanted = add_default_namespace(name)
    found = next((pod for pod in pods if pod.namespaced_name == wanted), None)
    if found is None:
        raise BadInputError(
            f"pod {wanted} was not found in the input files",
            hint="add the Pod object, including its status, to an input file",
        )
    return found


def _find_job(queue_input: ParsedQueueInput, name: str) -> Job:
    wanted, part = add_default_namespace(name), queue_input.snapshot.part
    found = job_named(queue_input.snapshot.jobs, wanted) or find_job_without_pods(queue_input.objects, wanted)
    if found is not None:
        return found
    if part.shard is not None and (shard := shard_of_job(queue_input.objects, wanted)) not in ("", part.name):
        raise BadInputError(f"{wanted} belongs to shard {shard}, not to {part.name}", hint=f"use --shard {shard}")
    raise BadInputError(
        f"{wanted} has no pending or running pods",
        hint="specify the name of a pod group, its workload or one of its pods",
    )


def _parse_resize_requests(arguments: Sequence[str]) -> dict[str, str]:
    """Parse CONTAINER.RESOURCE=AMOUNT arguments into amounts by CONTAINER.RESOURCE."""
    pairs = [text.partition("=") for text in arguments]
    for text, (target, equals, _) in zip(arguments, pairs, strict=True):
        if not equals or target.rpartition(".")[2] not in ("cpu", "memory"):
            raise click.BadParameter(
                f"{text!r} is not CONTAINER.cpu=AMOUNT or CONTAINER.memory=AMOUNT", param_hint="--set"
            )
    return {target: amount for target, _, amount in pairs}
