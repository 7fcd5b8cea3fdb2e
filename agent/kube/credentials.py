"""The account that a request to an API server or a kubelet shows: a token, a client certificate, or what an exec plugin gives.

Files are read again for every request or connection, since others renew them.
The answer of a plugin is kept until it expires or the server rejects it, as client-go does (plugin/pkg/client/auth/exec).
No secret is part of a message.
"""

from __future__ import annotations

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

from agent.formats.safe_text import visible
from agent.kube.access import Access, AccessError, ExecPlugin

_MAX_TOKEN = 64 * 1024
_PLUGIN_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class _Issued:
    """The answer of a plugin."""

    token: str = field(default="", repr=False)
    certificate: str = field(default="", repr=False)
    key: str = field(default="", repr=False)
    expires: float = inf  # Unix time


_NOTHING = _Issued()


class Credentials:
    """The account of one `Access`. Used by one thread; `abort` may be called from another."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self._issued = _NOTHING
        self._running: subprocess.Popen[str] | None = None

    def headers(self) -> Sequence[tuple[str, str]]:
        """What a request carries. To be asked for first: a plugin is run here, where it is needed. Raises AccessError."""
        plugin = self._access.plugin
        if plugin is not None and (self._issued is _NOTHING or time.time() >= self._issued.expires):
            where = f"{self._access.account}: exec {plugin.command}"
            self._issued = _decode(self._run(plugin, where), plugin, where)
        token = self._issued.token or self._token()
        return (*self._access.headers, *([("Authorization", f"Bearer {token}")] if token else []))

    def certificates(self) -> object:
        """Return a value that changes when a new connection would use other certificates."""
        access = self._access
        files = (access.ca_file, access.client_certificate, access.client_key)
        return self._issued.certificate, [_identity(path) for path in files if path is not None]

    def load_certificate(self, context: ssl.SSLContext) -> None:
        """Have the client's certificate shown, where there is one. Raises AccessError."""
        access, issued = self._access, self._issued
        certificate = issued.certificate or access.client_certificate_data
        key = issued.key or access.client_key_data
        try:
            if certificate or key:
                _load_text(context, certificate or _text(access.client_certificate), key or _text(access.client_key))
            elif access.client_certificate is not None:
                context.load_cert_chain(access.client_certificate, access.client_key, password=_no_password)
        except ssl.SSLError as error:
            why = "the key is not that of the certificate" if error.reason == "KEY_VALUES_MISMATCH" else "not PEM"
            raise AccessError(
                f"{self._certificate_at()}: client certificate: {why}", hint="give both as PEM"
            ) from error

    def certificate_fault(self) -> str:
        """Why no server accepts the client's certificate, "" where there is none or it looks good.

        Python reads a certificate's dates only while it checks a peer, so here one is shown to a server in memory.
        """
        access = self._access
        certificate = self._issued.certificate or access.client_certificate_data or _text(access.client_certificate)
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
                return f"{self._certificate_at()}: client certificate: {error.verify_message}"
        return ""

    def refused(self) -> bool:
        """The server has answered 401. Whether another answer of the plugin may help."""
        had_answer, self._issued = self._issued is not _NOTHING, _NOTHING
        return had_answer

    def abort(self) -> None:
        """End a plugin that runs."""
        running = self._running
        if running is not None:
            running.kill()

    def _certificate_at(self) -> str:
        """Where the client's certificate stands, for messages."""
        return str(self._access.client_certificate or self._access.account)

    def _token(self) -> str:
        """That of the file; the one in the kubeconfig where the file cannot be read."""
        access = self._access
        if access.token_file is None:
            return access.token
        try:
            return _read_token(access.token_file)
        except AccessError:
            if access.token:
                return access.token
            raise

    def _run(self, plugin: ExecPlugin, where: str) -> str:
        """The output of the program."""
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
                or "install the program for the user that runs pinfold, or name another account"
            )
            raise AccessError(f"{where}: {error.strerror}", hint=hint) from error
        with self._running as process:
            try:
                output, problems = process.communicate(timeout=_PLUGIN_SECONDS)
            except subprocess.TimeoutExpired as error:
                process.kill()
                raise AccessError(f"{where}: no credentials within {_PLUGIN_SECONDS:g} s") from error
            finally:
                self._running = None
        if process.returncode:
            hint = visible(plugin.install_hint, lines=True)
            lines = problems.strip().splitlines() or ["no message"]
            raise AccessError(f"{where}: exit status {process.returncode}: {visible(lines[-1][:300])}", hint=hint)
        return output


def _decode(output: str, plugin: ExecPlugin, where: str) -> _Issued:
    """An ExecCredential. Raises AccessError."""
    try:
        answer = json.loads(output)
        status = answer["status"]
        expires = status.get("expirationTimestamp")
        issued = _Issued(
            str(status.get("token") or ""),
            str(status.get("clientCertificateData") or ""),
            str(status.get("clientKeyData") or ""),
            datetime.fromisoformat(expires).timestamp() if expires else inf,
        )
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise AccessError(f"{where}: its output is not an ExecCredential with a status") from error
    if answer.get("apiVersion") != plugin.api_version:
        raise AccessError(f"{where}: answers in {str(answer.get('apiVersion'))[:80]}, not in {plugin.api_version}")
    if not issued.token and not (issued.certificate and issued.key):
        raise AccessError(f"{where}: gives neither a token nor a certificate with its key")
    return issued


def _read_token(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            token = stream.read(_MAX_TOKEN).strip().decode("ascii")
    except OSError as error:
        raise AccessError(f"{path}: {error.strerror}", hint="see tokenFile in the configuration's sources") from error
    except UnicodeDecodeError as error:
        raise AccessError(f"{path}: not a token") from error
    if not token or not token.isprintable():
        raise AccessError(f"{path}: not a token", hint="the file must hold one line")
    return token


def _text(path: Path | None) -> str:
    try:
        return "" if path is None else path.read_text(encoding="ascii")
    except (OSError, UnicodeDecodeError) as error:
        raise AccessError(f"{path}: cannot be read", hint="see client-certificate and client-key") from error


def _load_text(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Python loads certificates from files only: here from one in memory, so that no key is written to a disk."""
    with _memory_file() as stream:
        stream.write(f"{certificate}\n{key}\n".encode())
        stream.flush()
        context.load_cert_chain(f"/proc/self/fd/{stream.fileno()}", password=_no_password)


def _memory_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):  # missing from builds for an old C library, such as conda's
        return os.fdopen(os.memfd_create("client-certificate", os.MFD_CLOEXEC), "wb")
    return tempfile.TemporaryFile(dir="/dev/shm")


def _no_password() -> str:
    """Without it OpenSSL asks on the terminal for the password of an encrypted key, and waits."""
    return ""


def _identity(path: Path) -> tuple[int, int, int] | None:
    try:
        facts = path.stat()
    except OSError:
        return None
    return facts.st_ino, facts.st_size, facts.st_mtime_ns
