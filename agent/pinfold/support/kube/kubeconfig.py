"""Reads the API server address and the credentials of a kubeconfig's current context.

The rules are client-go's: inline data takes precedence over a file, and relative paths, including an `exec` command that
contains a slash, are relative to the kubeconfig. Source: k8s.io/client-go/tools/clientcmd and its api/v1/types.go.

`exec` plugins, `tls-server-name`, `proxy-url` and impersonation work as with kubectl. Only `auth-provider` is not
supported.
"""

import base64
import json
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from urllib.parse import quote

from urllib3.util import make_headers

from pinfold.support.file_sizes import read_limited
from pinfold.support.kube.access import AccessConfigError, ConnectionSettings, ExecPlugin
from pinfold.support.parsing.documents import DocumentError, read_document

_MAX_BYTES = 16 << 20
_PLUGIN_APIS = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")


def read_kubeconfig(path: Path) -> ConnectionSettings:
    """Return the connection settings of the kubeconfig's current context. Raises AccessConfigError."""
    try:
        with path.open("rb") as stream:
            config = read_document(stream.read(_MAX_BYTES + 1), _MAX_BYTES, as_go=True).value
    except OSError as error:
        raise AccessConfigError(f"{path}: {error.strerror}", hint="check sources.apiserver.kubeconfig") from error
    except DocumentError as error:
        raise AccessConfigError(f"{path}:{error.line}: {error.why}") from error
    if config is None:
        raise AccessConfigError(f"{path}: is empty", hint="regenerate the kubeconfig with `kubectl config view --raw`")
    if not _get_string_field(config, "current-context"):
        raise AccessConfigError(
            f"{path}: no current-context", hint="select a context with `kubectl config use-context NAME`"
        )
    context = _KubeconfigEntry(path, config, "context", _get_string_field(config, "current-context"))
    cluster = _KubeconfigEntry(path, config, "cluster", context.get_string("cluster", required=True))
    return _build_connection_settings(
        cluster, _KubeconfigEntry(path, config, "user", context.get_string("user", required=True))
    )


class _KubeconfigEntry:
    """A named context, cluster or user of a kubeconfig. Raises AccessConfigError if it is missing."""

    def __init__(self, path: Path, config: object, kind: str, name: str) -> None:
        self.where = f"{path}: {kind} {name[:80]!r}"
        self._path = path
        listed = config.get(f"{kind}s") if isinstance(config, dict) else None
        for entry in listed if isinstance(listed, list) else ():
            if isinstance(entry, dict) and entry.get("name") == name and isinstance(value := entry.get(kind), dict):
                self.value: Mapping[str, object] = value
                return
        raise AccessConfigError(
            f"{path}: no {kind} named {name[:80]!r}", hint="check the kubeconfig with `kubectl config view --minify`"
        )

    def get_string(self, key: str, *, required: bool = False) -> str:
        if required and not _get_string_field(self.value, key):
            raise AccessConfigError(
                f"{self.where}: has no {key}", hint="check the kubeconfig with `kubectl config view --minify`"
            )
        return _get_string_field(self.value, key)

    def get_file_path(self, key: str) -> Path | None:
        """Return the file path in the field `key`; None if it is unset or overridden by inline data in `<key>-data`."""
        name = "" if self.get_string(f"{key}-data") else self.get_string(key)
        return self._path.parent / name if name else None

    def decode_pem_data(self, key: str) -> str:
        """Decode the base64 value of `key`, which may span several lines, to PEM text."""
        try:
            return base64.b64decode("".join(self.get_string(key).split()), validate=True).decode("ascii")
        except ValueError as error:  # raised by both b64decode and decode, also for non-ASCII characters
            raise AccessConfigError(f"{self.where}: {key} is not base64-encoded PEM") from error

    def get_string_list(self, key: str) -> list[str]:
        found = self.value.get(key) or []
        if not isinstance(found, list):
            raise AccessConfigError(f"{self.where}: {key} is not a list")
        return list(map(str, found))

    def resolve_command_path(self, name: str) -> str:
        return str(self._path.parent / name) if "/" in name else name


def _build_connection_settings(cluster: _KubeconfigEntry, user: _KubeconfigEntry) -> ConnectionSettings:
    if user.value.get("auth-provider"):
        hint = "replace auth-provider with your provider's exec credential plugin"
        raise AccessConfigError(f"{user.where}: credentials from an auth-provider cannot be used", hint=hint)
    for key in ("client-certificate", "client-key"):
        other = "client-key" if key == "client-certificate" else "client-certificate"
        if (user.get_string(key) or user.get_string(f"{key}-data")) and not (
            user.get_string(other) or user.get_string(f"{other}-data")
        ):
            raise AccessConfigError(f"{user.where}: has {key} without {other}")
    validate = partial(
        ConnectionSettings,
        cluster.get_string("server"),
        ca_file=cluster.get_file_path("certificate-authority"),
        ca_data=cluster.decode_pem_data("certificate-authority-data"),
        client_certificate=user.get_file_path("client-certificate"),
        client_certificate_data=user.decode_pem_data("client-certificate-data"),
        client_key=user.get_file_path("client-key"),
        client_key_data=user.decode_pem_data("client-key-data"),
        token_file=user.get_file_path("tokenFile"),
        token=user.get_string("token"),
        plugin=_parse_exec_plugin(cluster, user) if user.value.get("exec") else None,
        headers=tuple(_build_auth_headers(user)),
        insecure_skip_verify=cluster.value.get("insecure-skip-tls-verify") is True,
        tls_server_name=cluster.get_string("tls-server-name"),
        proxy=cluster.get_string("proxy-url") or None,
        account=user.where,
    )
    try:
        return validate()
    except AccessConfigError as error:  # unlike the errors of the entries' fields, it names no location
        raise AccessConfigError(f"{cluster.where}: {error}", hint=error.hint) from error


def _build_auth_headers(user: _KubeconfigEntry) -> Iterator[tuple[str, str]]:
    """Yield the HTTP headers for basic authentication and impersonation."""
    if name := user.get_string("username"):
        yield "Authorization", make_headers(basic_auth=f"{name}:{user.get_string('password')}")["authorization"]
    if name := user.get_string("as"):
        yield "Impersonate-User", name
    if uid := user.get_string("as-uid"):
        yield "Impersonate-Uid", uid
    for group in user.get_string_list("as-groups"):
        yield "Impersonate-Group", group
    extra = user.value.get("as-user-extra")
    for key, values in extra.items() if isinstance(extra, dict) else ():
        for value in values if isinstance(values, list) else ():
            yield f"Impersonate-Extra-{quote(str(key), safe='')}", str(value)


def _parse_exec_plugin(cluster: _KubeconfigEntry, user: _KubeconfigEntry) -> ExecPlugin:
    found = user.value["exec"]
    where = f"{user.where}: exec"
    if not isinstance(found, dict) or not _get_string_field(found, "command"):
        raise AccessConfigError(f"{where} has no command")
    version = _get_string_field(found, "apiVersion")
    if version not in _PLUGIN_APIS:
        hint = f"upgrade the credential plugin to support {_PLUGIN_APIS[0]}, then regenerate the kubeconfig"
        problem = f"apiVersion {version} is not supported" if version else "apiVersion is missing"
        raise AccessConfigError(f"{where}: {problem}", hint=hint)
    if _get_string_field(found, "interactiveMode") == "Always":
        hint = "use credentials that need no interactive input"
        raise AccessConfigError(f"{where}: {_get_string_field(found, 'command')} requires a terminal", hint=hint)
    environment = found.get("env") or []
    arguments = found.get("args") or []
    if not isinstance(arguments, list) or not isinstance(environment, list):
        raise AccessConfigError(f"{where}: args and env must be lists")
    return ExecPlugin(
        user.resolve_command_path(_get_string_field(found, "command")),
        version,
        tuple(map(str, arguments)),
        tuple((_get_string_field(each, "name"), _get_string_field(each, "value")) for each in environment),
        _get_string_field(found, "installHint").strip(),
        json.dumps(_build_exec_cluster_info(cluster)) if found.get("provideClusterInfo") is True else "",
    )


def _build_exec_cluster_info(cluster: _KubeconfigEntry) -> Mapping[str, object]:
    """Return the cluster information that is passed to an exec plugin (client.authentication.k8s.io Cluster)."""
    keys = ("server", "tls-server-name", "insecure-skip-tls-verify", "certificate-authority-data", "proxy-url")
    found = {key: cluster.value[key] for key in keys if cluster.value.get(key)}
    if (authority := cluster.get_file_path("certificate-authority")) is not None:
        try:
            found["certificate-authority-data"] = base64.b64encode(read_limited(authority, _MAX_BYTES)).decode()
        except OSError as error:
            raise AccessConfigError(f"{cluster.where}: {authority}: {error.strerror}") from error
    extensions = cluster.value.get("extensions")
    for each in extensions if isinstance(extensions, list) else ():
        if isinstance(each, dict) and each.get("name") == "client.authentication.k8s.io/exec":
            found["config"] = each.get("extension")
    return found


def _get_string_field(mapping: object, key: str) -> str:
    value = mapping.get(key) if isinstance(mapping, Mapping) else None
    return value if isinstance(value, str) else ""
