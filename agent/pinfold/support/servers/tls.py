"""TLS for HTTP and gRPC servers: reloads certificates when their files change, and identifies clients.

Every new connection checks the files, so a renewed certificate is picked up without a timer. If the files are invalid (for
example, only half of a key pair has been renewed), the previous certificate stays in effect and `reload_error` reports the error.
"""

import errno
import logging
import ssl
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

lazy import grpc  # slow, and not needed to check a configuration

from pinfold.errors import AgentError

log = logging.getLogger(__name__)

type _Signature = tuple[tuple[int, int, int], ...]


class CertificateError(AgentError):
    """A certificate, key or CA file is unreadable or invalid."""

    hint = "provide PEM files for the certificate with its chain, the matching key and the client CA"


class ServerTLS:
    """The TLS configuration of an HTTP server.

    certificate, key: PEM files.
    client_ca: a PEM file; if set, clients may present a certificate signed by this CA.
    """

    def __init__(self, certificate: Path, key: Path, client_ca: Path | None = None) -> None:
        self._files = [certificate, key, *([client_ca] if client_ca is not None else [])]
        self._client_ca = client_ca
        self._lock = threading.Lock()
        self._problem = ""
        self._signature: _Signature = ()
        self._current: ssl.SSLContext | None = None
        self.reloads = 0

    @property
    def requests_client_certificates(self) -> bool:
        """Whether the server requests client certificates."""
        return self._client_ca is not None

    @property
    def reload_error(self) -> str:
        """The last certificate reload error; empty if there is none."""
        return self._problem

    def context(self) -> ssl.SSLContext:
        """Return the TLS context for the listening socket. Raises CertificateError."""
        self._signature = self._file_signature()
        self._current = self._load_context()
        outer = self._load_context()
        outer.sni_callback = self._use_current_certificate
        return outer

    def _use_current_certificate(
        self, connection: ssl.SSLObject | ssl.SSLSocket, _: str | None, __: ssl.SSLContext
    ) -> None:
        """Make a connection use the most recently loaded certificate. Called at every handshake, with or without SNI."""
        self.refresh()
        if self._current is not None:
            connection.context = self._current

    def refresh(self) -> None:
        """Reload the certificate files if they have changed."""
        with self._lock:
            signature = self._file_signature()
            if signature == self._signature:
                return
            try:
                self._current = self._load_context()
            except CertificateError as error:
                self._set_problem(str(error))
                return
            self._signature = signature
            self.reloads += 1
            self._set_problem("")
            log.info("certificate reloaded", extra={"facts": {"file": self._files[0]}})

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self._problem:
            log.error("certificate not reloaded, the former one stays", extra={"facts": {"error": problem}})
        self._problem = problem

    def _file_signature(self) -> _Signature:
        """Return a value that changes when any of the certificate files changes.

        Symlinks are followed, because Kubernetes updates a mounted Secret by swapping a symlink.
        """
        found = []
        for path in self._files:
            try:
                facts = path.stat()
            except OSError:
                found.append((0, 0, 0))
            else:
                found.append((facts.st_ino, facts.st_size, facts.st_mtime_ns))
        return tuple(found)

    def _load_context(self) -> ssl.SSLContext:
        certificate, key = self._files[:2]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.num_tickets = 0  # clients keep their connections instead of resuming sessions
        try:
            for path in filter(None, (certificate, key, self._client_ca)):
                if path.is_char_device() or path.is_fifo():  # OpenSSL would read an endless one forever
                    raise OSError(errno.EINVAL, "not a regular file", str(path))
            context.load_cert_chain(certificate, key, password=_empty_password)
            if self._client_ca is not None:
                context.load_verify_locations(self._client_ca)
                context.verify_mode = ssl.CERT_OPTIONAL
        except (OSError, ssl.SSLError, ValueError) as error:
            why = _load_error_message(error)
            raise CertificateError(f"{', '.join(map(str, self._files))}: {why}") from error
        return context


def _load_error_message(error: OSError | ValueError) -> str:
    """Return a readable message for a certificate loading error, replacing OpenSSL's cryptic ones."""
    if isinstance(error, ssl.SSLError):
        if error.reason == "KEY_VALUES_MISMATCH":
            return "the key does not match the certificate"
        # for this error, OpenSSL sets no reason
        return "a file is not in PEM format, or has the wrong PEM type" if "PEM lib" in str(error) else str(error)
    return error.strerror if isinstance(error, OSError) and error.strerror else str(error)


def _empty_password() -> str:
    """Return an empty password, so that OpenSSL does not prompt on the terminal for an encrypted key."""
    return ""


def peer_name(certificate: Mapping[str, Any] | None) -> str:
    """Return the common name in a client's verified certificate; empty without a certificate."""
    return next(_get_subject_values(certificate, "commonName"), "")


def peer_groups(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the organizations in a client's verified certificate, which Kubernetes treats as groups."""
    return tuple(_get_subject_values(certificate, "organizationName"))


def _get_subject_values(certificate: Mapping[str, Any] | None, attribute: str) -> Iterator[str]:
    return (str(value) for part in (certificate or {}).get("subject", ()) for name, value in part if name == attribute)


class GRPCCertificates:
    """The TLS configuration of a gRPC server.

    certificate, key: PEM files.
    client_ca: a PEM file; if set, clients must present a certificate signed by this CA.
    """

    def __init__(self, certificate: Path, key: Path, client_ca: Path | None = None) -> None:
        self._files = certificate, key, client_ca
        self._tls = ServerTLS(certificate, key, client_ca)
        self._lock = threading.Lock()
        self._reloads = 0

    @property
    def requests_client_certificates(self) -> bool:
        """Whether the server requires client certificates."""
        return self._tls.requests_client_certificates

    @property
    def reload_error(self) -> str:
        """The last certificate reload error; empty if there is none."""
        return self._tls.reload_error

    def credentials(self) -> grpc.ServerCredentials:
        """Return the server credentials for the listening port. Raises CertificateError."""
        self._tls.context()
        return grpc.dynamic_ssl_server_credentials(
            self._read_certificates(),
            self._fetch_certificates_if_changed,  # type: ignore[arg-type] # the stubs do not know that it may return None
            require_client_authentication=self.requests_client_certificates,
        )

    def _fetch_certificates_if_changed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the reloaded certificates, or None to keep the current ones. Called at every handshake."""
        with self._lock:
            self._tls.refresh()
            if self._tls.reloads == self._reloads:
                return None
            found = self._read_certificates()
            self._reloads = self._tls.reloads
            return found

    def _read_certificates(self) -> grpc.ServerCertificateConfiguration:
        certificate, key, client_ca = self._files
        roots = None if client_ca is None else client_ca.read_bytes()
        return grpc.ssl_server_certificate_configuration([(key.read_bytes(), certificate.read_bytes())], roots)
