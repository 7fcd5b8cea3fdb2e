"""Credentials for requests to an API server or a kubelet: a token, a client certificate or an exec plugin.

Files are re-read for every request or connection, because other programs renew them. A plugin's credentials are cached
until they expire or the server rejects them, as in client-go (plugin/pkg/client/auth/exec). Error messages never contain
secrets.
"""

import json
import os
import ssl
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from math import inf
from pathlib import Path
from typing import IO

from pinfold.model.text.safe_text import visible
from pinfold.support.kube.access import AccessError, ConnectionSettings, ExecPlugin

_MAX_TOKEN = 64 * 1024
_PLUGIN_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class _PluginCredentials:
    """The credentials that an exec plugin returned."""

    token: str = field(default="", repr=False)
    certificate: str = field(default="", repr=False)
    key: str = field(default="", repr=False)
    expires: float = inf  # Unix time


_NO_CREDENTIALS = _PluginCredentials()


class Credentials:
    """The source of the credentials for one server connection.

    Only one thread may use it, but any thread may call `kill_exec_plugin`.
    """

    def __init__(self, settings: ConnectionSettings) -> None:
        self._access = settings
        self._issued = _NO_CREDENTIALS
        self._running: subprocess.Popen[str] | None = None

    def auth_headers(self) -> Sequence[tuple[str, str]]:
        """Return the authentication headers for a request. Raises AccessError.

        Call this before the other methods, because it runs the exec plugin when needed.
        """
        plugin = self._access.plugin
        if plugin is not None and (self._issued is _NO_CREDENTIALS or time.time() >= self._issued.expires):
            where = f"{self._access.account}: exec {plugin.command}"
            self._issued = _parse_exec_credential(self._run_plugin(plugin, where), plugin, where)
        token = self._issued.token or self._get_bearer_token()
        return (*self._access.headers, *([("Authorization", f"Bearer {token}")] if token else []))

    def certificate_fingerprint(self) -> object:
        """Return a value that changes whenever the CA or client certificate is rotated."""
        access = self._access
        files = (access.ca_file, access.client_certificate, access.client_key)
        return self._issued.certificate, [_file_signature(path) for path in files if path is not None]

    def load_certificate(self, context: ssl.SSLContext) -> None:
        """Load the client certificate, if any, into a TLS context. Raises AccessError."""
        access, issued = self._access, self._issued
        certificate = issued.certificate or access.client_certificate_data
        key = issued.key or access.client_key_data
        try:
            if certificate or key:
                _load_pem(
                    context, certificate or _read_pem(access.client_certificate), key or _read_pem(access.client_key)
                )
            elif access.client_certificate is not None:
                context.load_cert_chain(access.client_certificate, access.client_key, password=_empty_password_callback)
        except ssl.SSLError as error:
            why = "the key does not match the certificate" if error.reason == "KEY_VALUES_MISMATCH" else "not PEM"
            raise AccessError(
                f"{self._certificate_origin()}: client certificate: {why}",
                hint="provide the certificate and its key in PEM format, without a passphrase",
            ) from error

    def certificate_error(self) -> str:
        """Return why the client certificate is invalid, such as expiry; empty if it is valid or not configured.

        The check runs an in-memory TLS handshake, because Python validates a certificate's dates only during a handshake.
        """
        access = self._access
        certificate = self._issued.certificate or access.client_certificate_data or _read_pem(access.client_certificate)
        if not certificate:
            return ""
        client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
        server.verify_mode, server.verify_flags = ssl.CERT_REQUIRED, ssl.VERIFY_X509_PARTIAL_CHAIN
        for context in (client, server):
            self.load_certificate(context)
        server.load_verify_locations(cadata=certificate)
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        peers = client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)
        for peer in peers * 4:
            try:
                peer.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                return f"{self._certificate_origin()}: client certificate: {error.verify_message}"
        return ""

    def invalidate(self) -> bool:
        """Discard the exec plugin's cached credentials after a 401 response; return whether the request is worth retrying."""
        had_credentials, self._issued = self._issued is not _NO_CREDENTIALS, _NO_CREDENTIALS
        return had_credentials

    def kill_exec_plugin(self) -> None:
        """Kill the exec plugin if it is running."""
        running = self._running
        if running is not None:
            running.kill()

    def _certificate_origin(self) -> str:
        """Return the file or kubeconfig entry that the client certificate comes from, for error messages."""
        return str(self._access.client_certificate or self._access.account)

    def _get_bearer_token(self) -> str:
        """Return the token from the token file, or the kubeconfig's inline token if the file cannot be read."""
        access = self._access
        if access.token_file is None:
            return access.token
        try:
            return _read_token(access.token_file)
        except AccessError:
            if access.token:
                return access.token
            raise

    def _run_plugin(self, plugin: ExecPlugin, error_prefix: str) -> str:
        """Run the exec plugin and return its standard output."""
        spec = {"interactive": False, **({"cluster": json.loads(plugin.cluster)} if plugin.cluster else {})}
        request = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec}
        environment = {**os.environ, **dict(plugin.environment), "KUBERNETES_EXEC_INFO": json.dumps(request)}
        try:
            self._running = subprocess.Popen(
                [plugin.command, *plugin.arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=environment,
                text=True,
                errors="replace",
            )
        except OSError as error:
            hint = (
                visible(plugin.install_hint, lines=True)
                or "install the credential plugin for the user that runs pinfold, or use other credentials"
            )
            raise AccessError(f"{error_prefix}: {error.strerror}", hint=hint) from error
        with self._running as process:
            try:
                output, problems = process.communicate(timeout=_PLUGIN_SECONDS)
            except subprocess.TimeoutExpired as error:
                process.kill()
                raise AccessError(
                    f"{error_prefix}: timed out after {_PLUGIN_SECONDS:g} s waiting for credentials"
                ) from error
            finally:
                self._running = None
        if process.returncode:
            hint = visible(plugin.install_hint, lines=True)
            lines = problems.strip().splitlines() or ["no message"]
            raise AccessError(
                f"{error_prefix}: exit status {process.returncode}: {visible(lines[-1][:300])}", hint=hint
            )
        return output


def _parse_exec_credential(output: str, plugin: ExecPlugin, error_prefix: str) -> _PluginCredentials:
    """Parse the ExecCredential that a plugin printed. Raises AccessError."""
    try:
        credential = json.loads(output)
        status = credential["status"]
        expires = status.get("expirationTimestamp")
        issued = _PluginCredentials(
            str(status.get("token") or ""),
            str(status.get("clientCertificateData") or ""),
            str(status.get("clientKeyData") or ""),
            datetime.fromisoformat(expires).timestamp() if expires else inf,
        )
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise AccessError(
            f"{error_prefix}: the plugin's output is not an ExecCredential with a status field"
        ) from error
    if credential.get("apiVersion") != plugin.api_version:
        raise AccessError(
            f"{error_prefix}: returned apiVersion {str(credential.get('apiVersion'))[:80]}, expected {plugin.api_version}"
        )
    if not issued.token and not (issued.certificate and issued.key):
        raise AccessError(f"{error_prefix}: returned neither a token nor a client certificate and key")
    return issued


def _read_token(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            token = stream.read(_MAX_TOKEN).strip().decode("ascii")
    except OSError as error:
        raise AccessError(
            f"{path}: {error.strerror}", hint="check tokenFile under `sources` in the configuration"
        ) from error
    except UnicodeDecodeError as error:
        raise AccessError(f"{path}: not a valid token") from error
    if not token or not token.isprintable():
        raise AccessError(f"{path}: not a valid token", hint="the file must contain exactly one line")
    return token


def _read_pem(path: Path | None) -> str:
    try:
        return "" if path is None else path.read_text(encoding="ascii")
    except (OSError, UnicodeDecodeError) as error:
        raise AccessError(
            f"{path}: cannot be read", hint="check the paths of the client certificate and its key"
        ) from error


def _load_pem(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Load a PEM certificate and key through an in-memory file, so that the key is never written to disk.

    Python's ssl module can load certificates only from files.
    """
    with _open_memory_file() as stream:
        stream.write(f"{certificate}\n{key}\n".encode())
        stream.flush()
        context.load_cert_chain(f"/proc/self/fd/{stream.fileno()}", password=_empty_password_callback)


def _open_memory_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):  # missing from builds for an old C library, such as conda's
        return os.fdopen(os.memfd_create("client-certificate", os.MFD_CLOEXEC), "wb")
    return tempfile.TemporaryFile(dir="/dev/shm")


def _empty_password_callback() -> str:
    """Return an empty password, so that OpenSSL does not prompt on the terminal for an encrypted key."""
    return ""


def _file_signature(path: Path) -> tuple[int, int, int] | None:
    try:
        facts = path.stat()
    except OSError:
        return None
    return facts.st_ino, facts.st_size, facts.st_mtime_ns
