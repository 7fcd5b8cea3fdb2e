"""Connection limits of all servers in one process, scaled to its file descriptor limit.

Each client connection takes a descriptor, and a process with none left cannot write its state or a cgroup. If the
hard limit is too low, every connection limit except the control socket's is reduced by the same factor.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from pinfold.errors import AgentError

# Default connection limit of each listening socket, if there are enough descriptors.
POD_RESOURCES = 320
NODE_SERVICE = 80
HTTP = 64
WEBHOOK = 1024
QUEUE_API = 256
QUEUE_REPORTS = 8192  # replaces QUEUE_API if nodes send reports to that port: each node keeps a connection open
QUEUE_GRPC = 128

RESERVED = 128  # descriptors for files, outgoing connections and the control socket's clients
# extra descriptors per listener: IPv4 and IPv6 sockets, one connection being rejected and one always allowed
_PER_LISTENER = 4


class DescriptorLimitError(AgentError):
    """The file descriptor limit is too low to accept any client."""

    hint = "raise LimitNOFILE in the systemd unit, the container's nofile limit, or ulimit -n"


@dataclass(frozen=True, slots=True)
class ConnectionBudget:
    """A scale factor for the default connection limits of all servers."""

    share: Fraction = Fraction(1)

    def scale_limit(self, default_limit: int) -> int:
        """Return a listener's default connection limit multiplied by the scale factor. The result is at least 1."""
        return max(1, int(default_limit * self.share))


def compute_connection_budget(listener_limits: Sequence[int], descriptor_limit: int) -> ConnectionBudget:
    """Return the factor by which all connection limits must be scaled to fit the file descriptor limit.

    Raises DescriptorLimitError if the limit is too low.
    """
    reserved = count_reserved_descriptors(listener_limits)
    available = descriptor_limit - reserved
    if available < 0:
        raise DescriptorLimitError(
            f"the limit of {descriptor_limit} open files is too low: at least {reserved} are needed"
        )
    return (
        ConnectionBudget(Fraction(available, sum(listener_limits)))
        if available < sum(listener_limits)
        else ConnectionBudget()
    )


def count_reserved_descriptors(listener_limits: Sequence[int]) -> int:
    """Return the number of file descriptors that are reserved and not available to clients."""
    return RESERVED + _PER_LISTENER * len(listener_limits)
