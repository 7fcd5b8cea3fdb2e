"""Test certificates created with the openssl command: a CA, and key pairs that it signs."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest


@dataclass(frozen=True, slots=True)
class Pair:
    certificate: Path
    key: Path


def _openssl(*arguments: str | Path) -> None:
    subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True, timeout=60)


def _new_key(path: Path) -> None:
    _openssl("ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", path)


def _validity_options(days: int) -> tuple[str, ...]:
    """Recent versions of OpenSSL reject a negative `-days`, and older ones lack the options for dates."""
    if days < 0:
        usage = subprocess.run(["openssl", "x509", "-help"], check=False, capture_output=True, timeout=60)
        if b"-not_after" in usage.stdout + usage.stderr:
            return ("-not_before", "20200101000000Z", "-not_after", "20200102000000Z")
    return ("-days", str(days))


def make_ca(directory: Path, name: str = "ca", *extensions: str) -> Pair:
    """Create a self-signed certificate with these extensions. Skips the test if openssl is missing."""
    if shutil.which("openssl") is None:
        pytest.skip("needs the openssl command")
    pair = Pair(directory / f"{name}.crt", directory / f"{name}.key")
    _new_key(pair.key)
    added = [part for each in extensions for part in ("-addext", each)]
    _openssl(
        "req", "-x509", "-new", "-key", pair.key, "-subj", f"/CN={name}", "-days", "2", *added, "-out", pair.certificate
    )
    return pair


def make_pair(ca: Pair, directory: Path, name: str, subject: str) -> Pair:
    """Create a server and client certificate for 127.0.0.1 and localhost, with `subject` as its common name."""
    extensions = "subjectAltName=IP:127.0.0.1,DNS:localhost\nextendedKeyUsage=serverAuth,clientAuth\n"
    return sign(ca, directory, name, subject, extensions)


def sign(ca: Pair, directory: Path, name: str, subject: str, extensions: str, days: int = 2) -> Pair:
    """Create a key pair signed by the CA.

    extensions: X.509 extensions, as lines of OpenSSL's configuration.
    days: the validity period; negative for an expired certificate.
    """
    pair = Pair(directory / f"{name}.crt", directory / f"{name}.key")
    request, lines = directory / f"{name}.csr", directory / f"{name}.ext"
    lines.write_text(extensions)
    _new_key(pair.key)
    _openssl("req", "-new", "-key", pair.key, "-subj", f"/CN={subject}", "-out", request)
    _openssl(
        "x509", "-req", "-in", request, "-CA", ca.certificate, "-CAkey", ca.key, "-CAcreateserial",
        *_validity_options(days), "-extfile", lines, "-out", pair.certificate,
    )  # fmt: skip
    return pair
