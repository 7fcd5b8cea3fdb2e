"""Escapes untrusted text, such as pod names, for HTML and URLs."""

from html import escape

from pinfold.model.text.safe_text import visible

_UNRESERVED = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~")


def safe(text: str, *, lines: bool = False) -> str:
    """Escape text for use in an HTML element or a quoted attribute."""
    return escape(visible(text, lines=lines), quote=True)


def query_value(text: str) -> str:
    """Percent-encode text as a URL query value. Unreserved characters (RFC 3986) are not encoded."""
    return "".join(chr(byte) if byte in _UNRESERVED else f"%{byte:02X}" for byte in text.encode(errors="replace"))
