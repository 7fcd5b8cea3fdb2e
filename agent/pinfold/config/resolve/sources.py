"""Builds the pod sources and their connection settings from the `sources` configuration section.

A source's module is imported only if that source is configured, because most nodes use at most one.
"""

import os
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from http import HTTPStatus
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import quote, urlsplit

from pinfold.config.kubelet.locate import locate_kubelet
from pinfold.config.load import ConfigError
from pinfold.config.schema import APIServerSourceSection, Config, PodsSourceSection, ServerSource
from pinfold.errors import AgentError
from pinfold.support.process.own_pod import own_pod_name
lazy from pinfold.pods.sources.apiserver import MAX_PAGE_BYTES, PATH, APIServerSource
lazy from pinfold.pods.sources.kubelet import MAX_BYTES, KubeletSource
lazy from pinfold.pods.sources.pods_api import EventLoop, PodsAPISettings, PodsAPISource, probe_pods_api
lazy from pinfold.pods.sources.source import PodSourceRunner
lazy from pinfold.support.kube.access import ConnectionSettings, is_loopback
lazy from pinfold.support.kube.client import HTTPClient, StatusError
lazy from pinfold.support.kube.kubeconfig import read_kubeconfig

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")  # the service account mount in a pod
_KUBELET_PORT = 10250


def node_name(config: Config, environment: Mapping[str, str] = os.environ) -> str:
    """Return the name of the Node object: `node.name` if set, otherwise $NODE_NAME, otherwise the lowercase host name."""
    return config.node.name or environment.get("NODE_NAME", "") or os.uname().nodename.strip().lower()


def is_cluster_node(config: Config) -> bool:
    """Return whether the agent has a kubelet's pods, and uses the API server."""
    uses_api_server = config.sources.apiserver is not None or config.reports.kubernetes is not None
    return uses_api_server and config.sources.has_kubelet_source


def build_pod_sources(
    config: Config, loop: EventLoop, environment: Mapping[str, str] = os.environ
) -> list[PodSourceRunner]:
    """Build the pod sources other than the manifest directory, in order of precedence.

    loop: the event loop, which must be running when the first source starts.
    Raises ConfigError, AccessConfigError.
    """
    found: list[PodSourceRunner] = []
    pods, kubelet, apiserver = config.sources.pods, config.sources.kubelet, config.sources.apiserver
    label = config.reports.queueLabel
    if pods is not None:
        found.append(
            PodsAPISource(PodsAPISettings(_pods_api_socket_path(config, pods), pods.timeoutSeconds), loop, label).feed
        )
    if kubelet is not None:
        found.append(
            KubeletSource(_kubelet_connection_settings(config, kubelet, environment), kubelet.periodSeconds, label).feed
        )
    if apiserver is not None:
        found.append(
            APIServerSource(
                _apiserver_connection_settings(apiserver, environment),
                node_name(config, environment),
                queue_label=label,
            ).feed
        )
    return found


def resolve_apiserver_connection(config: Config, environment: Mapping[str, str] = os.environ) -> ConnectionSettings:
    """Return the connection settings of `sources.apiserver`, or the in-cluster settings. Raises ConfigError."""
    return _apiserver_connection_settings(config.sources.apiserver or APIServerSourceSection(), environment)


def build_connection_settings(
    section: ServerSource, default_url: str = "", service_account_dir: Path | None = None
) -> ConnectionSettings:
    """Return the connection settings for the server in a configuration section.

    default_url: the URL to use if the section sets none.
    service_account_dir: provides the default CA and token.
    """

    def resolve_path(name: str, default: str = "") -> Path | None:
        if name:
            return Path(name)
        return service_account_dir / default if service_account_dir is not None and default else None

    return ConnectionSettings(
        section.url or default_url,
        ca_file=resolve_path(section.caFile, "" if section.insecureSkipTLSVerify else "ca.crt"),
        token_file=resolve_path(section.tokenFile, "" if section.clientCertificateFile else "token"),
        client_certificate=resolve_path(section.clientCertificateFile),
        client_key=resolve_path(section.clientKeyFile),
        tls_server_name=section.tlsServerName,
        insecure_skip_verify=section.insecureSkipTLSVerify,
        timeout_seconds=section.timeoutSeconds,
    )


def resolve_accountant_connection(
    section: ServerSource, environment: Mapping[str, str] = os.environ
) -> ConnectionSettings:
    """Return the connection settings for the accountant.

    For a Service in the pod's own namespace, the IP address is taken from the Service's environment variable. This avoids
    cluster DNS, which may start after the agent or be unavailable on the host network.
    """
    if (path := section.url.removeprefix("unix://").removeprefix("unix:")).startswith("/"):
        return replace(
            build_connection_settings(section.model_copy(update={"url": "http://localhost"})), socket_path=path
        )
    found, pod = build_connection_settings(section), own_pod_name(environment)
    url = urlsplit(found.url)
    service, _, domain = (url.hostname or "").partition(".")
    address = environment.get(f"{service.upper().replace('-', '_')}_SERVICE_HOST")
    if pod is None or domain != f"{pod[0]}.svc" or not address:
        return found
    netloc = f"{f'[{address}]' if ':' in address else address}:{url.port or 443}"
    name = found.tls_server_name or f"{service}.{domain}"
    return replace(found, url=url._replace(netloc=netloc).geturl(), tls_server_name=name)


def _pods_api_socket_path(config: Config, section: PodsSourceSection) -> Path:
    """Return the path of the Pods API socket: the configured one, or the one in the kubelet's root directory."""
    if "socket" in section.model_fields_set:
        return Path(section.socket)
    is_discovered = "kubeletRoot" not in config.node.model_fields_set and config.node.root == "/"
    return Path(
        locate_kubelet(config).directory if is_discovered else config.node.kubeletRoot, "pods-api", "pods-api.sock"
    )


def _kubelet_connection_settings(
    config: Config, section: ServerSource, environment: Mapping[str, str]
) -> ConnectionSettings:
    """Return the connection settings for the kubelet, accepting a server certificate issued for the node name.

    A kubelet may listen only on the node's address. The chart passes that in NODE_IPS, and it is tried before loopback if
    it belongs to this machine, so that the token never leaves it. A kubelet without a verified certificate is identified
    by its user.
    """
    url = urlsplit((found := build_connection_settings(section)).url)
    is_local_kubelet = is_loopback(url.hostname or "") and url.port == _KUBELET_PORT
    addresses = filter(_is_own_address, environment.get("NODE_IPS", "").split(",") if is_local_kubelet else ())
    return replace(
        found,
        other_name=node_name(config, environment),
        local_addresses=tuple(addresses),
        checks_port_owner=url.scheme == "http" or not found.verifies,
    )


def _is_own_address(address: str) -> bool:
    """Return whether an IP address is assigned to this machine, which then uses it as the source address too."""
    try:
        with socket.socket(
            socket.AF_INET6 if ip_address(address).version == 6 else socket.AF_INET, socket.SOCK_DGRAM
        ) as probe:
            probe.connect((address, _KUBELET_PORT))  # sends nothing
            return ip_address(probe.getsockname()[0]) == ip_address(address)
    except OSError, ValueError:
        return False


def _apiserver_connection_settings(
    section: APIServerSourceSection, environment: Mapping[str, str]
) -> ConnectionSettings:
    if section.kubeconfig:
        return replace(read_kubeconfig(Path(section.kubeconfig)), timeout_seconds=section.timeoutSeconds)
    if section.url:
        return build_connection_settings(section)
    host, port = environment.get("KUBERNETES_SERVICE_HOST", ""), environment.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        raise ConfigError(
            "sources.apiserver: neither url nor KUBERNETES_SERVICE_HOST is set",
            hint="set sources.apiserver.kubeconfig or sources.apiserver.url, or run pinfold as a pod",
        )
    return build_connection_settings(section, f"https://{f'[{host}]' if ':' in host else host}:{port}", SERVICE_ACCOUNT)


def read_pod_namespace(service_account_dir: Path = SERVICE_ACCOUNT) -> str:
    """Return the namespace of the pod that this process runs in. Raises ConfigError outside a pod."""
    try:
        return (service_account_dir / "namespace").read_text(encoding="utf-8").strip()
    except OSError as error:
        raise ConfigError(
            f"{service_account_dir}/namespace: {error.strerror}: cannot determine the namespace of the Lease",
            hint="set queues.lease.namespace, or run pinfold as a pod",
        ) from error


def fetch_kubelet_configz(config: Config, environment: Mapping[str, str] = os.environ) -> bytes:
    """Fetch /configz from the kubelet configured in `sources.kubelet`. Return empty bytes on failure."""
    section = config.sources.kubelet
    if section is None:
        return b""

    try:
        found = replace(
            _kubelet_connection_settings(config, section, environment), timeout_seconds=min(section.timeoutSeconds, 2.0)
        )
        return HTTPClient(found).get("/configz", limit=1 << 20)
    except AgentError:
        return b""  # the kubelet may be down, the account may lack permission, or the port is the read-only one


def probe_sources(
    config: Config, environment: Mapping[str, str] = os.environ
) -> Iterator[tuple[str, AgentError | None]]:
    """Query each pod source other than the manifest directory once, and yield its name and its error (None on success)."""
    pods, kubelet, apiserver = config.sources.pods, config.sources.kubelet, config.sources.apiserver
    if pods is not None:
        yield (
            "pods",
            _call_and_return_error(lambda: probe_pods_api(_pods_api_socket_path(config, pods), pods.timeoutSeconds)),
        )
    if kubelet is not None:
        yield (
            "kubelet",
            _call_and_return_error(
                lambda: HTTPClient(_kubelet_connection_settings(config, kubelet, environment)).get(
                    "/pods", limit=MAX_BYTES
                )
            ),
        )
    if apiserver is not None:
        yield "apiserver", _call_and_return_error(lambda: _probe_apiserver(config, apiserver, environment))


def _probe_apiserver(config: Config, section: APIServerSourceSection, environment: Mapping[str, str]) -> None:
    """Raise AgentError if the pods cannot be listed, or if the Node does not exist, which only makes the list empty."""
    server = HTTPClient(_apiserver_connection_settings(section, environment))
    name = node_name(config, environment)
    server.get(PATH, {"fieldSelector": f"spec.nodeName={name}", "limit": "1"}, limit=MAX_PAGE_BYTES)
    try:
        server.get(f"/api/v1/nodes/{quote(name)}", limit=MAX_PAGE_BYTES)
    except StatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:  # the account need not be allowed to read Nodes
            raise AgentError(
                f"the cluster has no Node {name}, so the agent finds no pods",
                hint="set node.name to this node's name in `kubectl get nodes`, or wait until the kubelet has registered it",
            ) from error


def _call_and_return_error(request: Callable[[], object]) -> AgentError | None:
    try:
        request()
    except AgentError as error:
        return error
    return None
