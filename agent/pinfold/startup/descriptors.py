"""Scales the connection limits of the agent's or accountant's servers to the file descriptor limit.

The process first raises its soft limit to fit all connections. If the hard limit is too low, it allows fewer connections, and
logs `connection limits reduced`.
"""

import logging
import resource
from collections.abc import Sequence
from contextlib import suppress

from pinfold.config.schema import Config, QueuesSection
from pinfold.support.log import log_event
from pinfold.support.servers.connections import (
    HTTP,
    NODE_SERVICE,
    POD_RESOURCES,
    QUEUE_API,
    QUEUE_GRPC,
    QUEUE_REPORTS,
    WEBHOOK,
    ConnectionBudget,
    DescriptorLimitError,
    compute_connection_budget,
    count_reserved_descriptors,
)

_log = logging.getLogger("pinfold")


def agent_connection_limits(config: Config) -> list[int]:
    """Return the default connection limit of each socket that the agent listens on."""
    return [
        *[POD_RESOURCES] * (1 + len(config.podResources.clients)),
        *([NODE_SERVICE] if config.nodeService.socket else []),
        *([HTTP] if config.http.port else []),
        *([HTTP] if config.metrics.port else []),
        *(accountant_connection_limits(config.queues) if config.queues.enabled else []),
    ]


def accountant_connection_limits(section: QueuesSection) -> list[int]:
    """Return the default connection limit of each socket that the accountant listens on."""
    listeners = (
        (section.webhook.port, WEBHOOK),
        (section.api.port, QUEUE_REPORTS if section.accepts_remote_reports else QUEUE_API),
        (section.socket, QUEUE_API),
        (section.grpc.port, QUEUE_GRPC),
        (section.grpc.socket, QUEUE_GRPC),
    )
    return [connections for enabled, connections in listeners if enabled]


def reserve_descriptors(connection_limits: Sequence[int]) -> ConnectionBudget:
    """Raise the soft limit on open files to fit the given connection limits.

    Return the factor by which to scale down the connection limits if the open file limit cannot be raised enough.
    Raises DescriptorLimitError if the open file limit is too low even for reduced connection limits.
    """
    needed = count_reserved_descriptors(connection_limits) + sum(connection_limits)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < needed:
        with suppress(OSError, ValueError):  # a seccomp filter may forbid it; Python reports EPERM as ValueError
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(needed, hard), hard))
            soft = min(needed, hard)
    budget = compute_connection_budget(connection_limits, soft)
    if soft < needed:
        facts = {
            "percent": int(budget.share * 100),
            "open_files": soft,
            "needed": needed,
            "hint": DescriptorLimitError.hint,
        }
        log_event(_log, logging.WARNING, "connection limits reduced", **facts)
    return budget
