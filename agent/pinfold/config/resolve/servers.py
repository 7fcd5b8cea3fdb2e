"""The configured sockets and certificates of the local servers."""

from collections.abc import Sequence
from itertools import combinations
from operator import attrgetter
from pathlib import Path

from pinfold.config.load import ConfigError
from pinfold.config.schema import ClientGroup, Config, HTTPSection, PodResourcesSection, QueuesAPISection
from pinfold.podresources.endpoints import Endpoint, RateLimit
from pinfold.support.servers.sockets import SocketAccess, parse_group
lazy from pinfold.support.servers.tls import ServerTLS

QUEUE_LISTENERS = ("queues.api", "queues.webhook", "queues.grpc")


def configured_sockets(config: Config) -> list[SocketAccess]:
    """Return all sockets that the agent creates."""
    found = [each.access for each in podresources_endpoints(config)]
    if config.nodeService.socket:
        found.append(node_service_socket_access(config))
    if config.queues.enabled and config.queues.socket:
        queues = config.queues
        found.append(SocketAccess(Path(queues.socket), int(queues.socketMode, 8), parse_group(queues.socketGroup)))
    if config.queues.enabled and config.queues.grpc.socket:
        grpc = config.queues.grpc
        found.append(SocketAccess(Path(grpc.socket), int(grpc.socketMode, 8), parse_group(grpc.socketGroup)))
    return [*found, SocketAccess(Path(config.control.socket), 0o600)]


def podresources_endpoints(config: Config) -> list[Endpoint]:
    """Return the PodResources endpoints: the default socket, and one for each client group."""
    section = config.podResources
    return [
        _build_endpoint("default", section),
        *(_build_endpoint(name, group) for name, group in section.clients.items()),
    ]


def node_service_socket_access(config: Config) -> SocketAccess:
    """Return the path and permissions of the node service socket."""
    section = config.nodeService
    return SocketAccess(Path(section.socket), int(section.mode, 8), parse_group(section.group))


def status_page_url(config: Config) -> str:
    """Return the URL of the status page; empty if HTTP is disabled."""
    return _format_page_url(config.http)


def queue_page_url(config: Config) -> str:
    """Return the URL of the queue page of the accountant inside the agent; empty if there is none."""
    return _format_page_url(config.queues.api) if config.queues.enabled else ""


def _format_page_url(section: HTTPSection | QueuesAPISection) -> str:
    address = section.address
    if address in ("", "0.0.0.0", "::"):
        address = "127.0.0.1" if address != "::" else "::1"
    host = f"[{address}]" if ":" in address else address
    return f"http{'s' if section.certificate else ''}://{host}:{section.port}/" if section.port else ""


def build_http_tls(config: Config) -> ServerTLS | None:
    """Return the TLS settings of the HTTP server; None if no certificate is configured."""
    section = config.http
    if not section.certificate:
        return None

    return ServerTLS(Path(section.certificate), Path(section.key), Path(section.clientCA) if section.clientCA else None)


def _build_endpoint(name: str, section: PodResourcesSection | ClientGroup) -> Endpoint:
    access = SocketAccess(Path(section.socket), int(section.mode, 8), parse_group(section.group))
    limit = RateLimit(section.qps, section.burst) if section.qps else None
    return Endpoint(access, name, limit)


def check_distinct_ports(config: Config, sections: Sequence[str]) -> None:
    """Raise ConfigError if the listeners of two of these sections, such as "queues.api", need the same port."""
    for first, second in combinations(sections, 2):
        one, other = attrgetter(first, second)(config)
        addresses = {one.address, other.address}
        covers_ipv4 = "0.0.0.0" in addresses and ":" not in "".join(addresses)
        if one.port and one.port == other.port and (len(addresses) == 1 or "::" in addresses or covers_ipv4):
            keys = (f"{second}.port", f"{first}.port")
            message = f"both {keys[1]} and {keys[0]} are {one.port}"
            raise ConfigError(message, hint="give each listener its own port").for_keys(*keys)
