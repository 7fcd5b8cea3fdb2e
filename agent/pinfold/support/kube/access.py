"""Connection settings for a kubelet or an API server: address, TLS, proxy and credentials, handled as kubectl does."""

import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from math import inf
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from pinfold.errors import AgentError, BadInputError


class AccessError(AgentError):
    """A request to the server failed, or its response is invalid."""

    hint = "check that the server is running and reachable; known pods keep their allocations"

    def replace_default_hint(self, hint: str) -> None:
        """Set a hint that suits the caller, unless the error already has a specific one."""
        if self.hint is AccessError.hint:
            self.hint = hint


class AccessConfigError(BadInputError):
    """A configured server address or credential file is invalid."""


@dataclass(frozen=True, slots=True)
class ExecPlugin:
    """A credential plugin, as configured by `exec` in a kubeconfig."""

    command: str
    api_version: str
    arguments: tuple[str, ...] = ()
    environment: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    install_hint: str = ""
    cluster: str = ""  # cluster information passed to the plugin, as JSON; empty for none


@dataclass(frozen=True, slots=True)
class ConnectionSettings:
    """The settings for connecting to a server.

    Certificates and keys are PEM. A `_data` field takes precedence over the corresponding file.
    Raises AccessConfigError if the settings are invalid.
    """

    url: str  # https, or http on loopback
    # the CA of the server's certificate; if neither this nor ca_data is set, the system CAs are used
    ca_file: Path | None = None
    token_file: Path | None = None
    client_certificate: Path | None = None
    client_key: Path | None = None
    insecure_skip_verify: bool = False  # allowed on loopback only, and ignored if a CA is set
    timeout_seconds: float = 10.0
    ca_data: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    client_certificate_data: str = field(default="", repr=False)
    client_key_data: str = field(default="", repr=False)
    plugin: ExecPlugin | None = None
    # sent with every request, for basic authentication and impersonation
    headers: tuple[tuple[str, str], ...] = field(default=(), repr=False)
    tls_server_name: str = ""  # the name to verify in the server's certificate; empty for the URL's host
    other_name: str = ""  # another accepted certificate name, unless tls_server_name is set
    proxy: str | None = None  # None: use the proxy environment variables
    local_addresses: tuple[str, ...] = ()  # addresses of this machine, to try before the URL's loopback address
    checks_port_owner: bool = False  # the server must run on this machine, as root or as this process's user
    allows_remote_http: bool = False  # for an address on the command line; credentials still need https
    socket_path: str = ""  # a Unix socket to connect to instead of the URL's host
    connect_timeout_seconds: float = inf  # a shorter timeout for the TCP and TLS handshakes
    account: str = field(default="", compare=False)  # the kubeconfig path and user name, for error messages

    def __post_init__(self) -> None:
        parts = urlsplit(self.url)
        local = is_loopback(parts.hostname or "")
        if parts.scheme not in ("http", "https") or not parts.hostname or not _has_valid_port(self.url):
            raise AccessConfigError(f"{self.url!r} is not a valid server URL", hint="use the form https://HOST:PORT")
        if parts.scheme == "http" and not local and not self.allows_remote_http:
            raise AccessConfigError(f"{self.url}: plain HTTP is allowed only for loopback addresses", hint="use https")
        if parts.scheme == "http" and (self.token_file is not None or self.token or self.plugin or self.headers):
            raise AccessConfigError(
                f"{self.url}: credentials cannot be sent over plain HTTP", hint="use https, or remove tokenFile"
            )
        if not self.verifies and not local:
            raise AccessConfigError(
                f"{self.url}: TLS verification can be disabled only for loopback addresses",
                hint="enable TLS verification, and set caFile to the CA that signed the server's certificate",
            )
        if self.proxy:
            proxy_url(self)

    @property
    def verifies(self) -> bool:
        """Whether the server's certificate is verified. It always is with a CA, because settings are merged with defaults."""
        return not self.insecure_skip_verify or self.ca_file is not None or bool(self.ca_data)

    @property
    def tls_server_names(self) -> tuple[str, ...]:
        """The accepted host names. The server's certificate must match at least one of them."""
        if self.tls_server_name:
            return (self.tls_server_name,)
        return tuple(filter(None, (urlsplit(self.url).hostname, self.other_name)))


def _has_valid_port(url: str) -> bool:
    """Return whether the URL's port is valid or omitted."""
    try:
        return urlsplit(url).port != 0
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Return whether a host is a loopback address or "localhost"."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def create_tls_client_context(ca_file: Path | None = None, ca_data: str = "") -> ssl.SSLContext:
    """Return a TLS client context that validates certificates as kubectl and other Go programs do.

    If no CA is given, the system CAs are used. Every certificate in the CA file is a trust anchor, even an intermediate one.
    Certificates without key identifiers, such as those of EKS, are accepted, although Python rejects them by default.
    """
    context = ssl.create_default_context(cafile=None if ca_data else ca_file, cadata=ca_data or None)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def proxy_url(settings: ConnectionSettings, environment: Mapping[str, str] = os.environ) -> str:
    """Return the URL of the proxy to use for a server; empty if there is none. Raises AccessConfigError.

    HTTPS_PROXY, HTTP_PROXY and NO_PROXY, in upper or lower case, are interpreted as by kubectl (Go's
    golang.org/x/net/http/httpproxy). Loopback addresses never use a proxy from the environment.
    """
    url = urlsplit(settings.url)
    found = settings.proxy
    if found is None:
        name = f"{url.scheme}_proxy"
        found = environment.get(name.upper()) or environment.get(name) or ""
        excluded = environment.get("NO_PROXY") or environment.get("no_proxy") or ""
        if (
            not found
            or is_loopback(url.hostname or "")
            or any(_matches_no_proxy(each, url) for each in excluded.split(","))
        ):
            return ""
    if not found:
        return ""
    proxy = found if "://" in found else f"http://{found}"
    if urlsplit(proxy).scheme not in ("http", "https", "socks5", "socks5h") or not urlsplit(proxy).hostname:
        shown = urlsplit(proxy)._replace(netloc=urlsplit(proxy).netloc.rpartition("@")[2]).geturl()
        raise AccessConfigError(f"{shown} is not a valid proxy URL", hint="use http://, https:// or socks5://HOST:PORT")
    return proxy


def _matches_no_proxy(entry: str, url: SplitResult) -> bool:
    """Return whether a NO_PROXY entry matches a URL.

    An entry is a host, a .domain, an IP address or a network, with an optional port.
    """
    entry, host = entry.strip().lower(), (url.hostname or "").rstrip(".")
    if entry in ("", "*"):
        return entry == "*"
    try:
        return ip_address(host) in ip_network(entry, strict=False)
    except ValueError:
        pass  # a name, or an entry with a port
    name, colon, port = entry.rpartition(":")
    if not colon or not port.isdecimal():
        name, port = entry, ""
    if port and int(port) != (url.port or (443 if url.scheme == "https" else 80)):
        return False
    name = name.strip("[]").removeprefix("*")
    return host == name or host.endswith(name if name.startswith(".") else f".{name}")
