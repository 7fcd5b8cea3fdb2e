"""Escapes untrusted text for terminal output. For HTML and SVG, see `pinfold.support.display.html_text`."""

# Control characters and line separators, bidirectional controls (Trojan Source, CVE-2021-42574), and lone surrogates,
# which JSON can represent but UTF-8 cannot.
_CONTROL = (range(9), range(11, 32), range(127, 160), range(0x2028, 0x202A))
_DIRECTION = (range(0x061C, 0x061D), range(0x200E, 0x2010), range(0x202A, 0x202F), range(0x2066, 0x206A))
_SURROGATES = range(0xD800, 0xE000)
_ESCAPES = frozendict({code: f"\\u{code:04x}" for codes in (*_CONTROL, *_DIRECTION, _SURROGATES) for code in codes})


def visible(text: str, *, lines: bool = False) -> str:
    """Escape the characters that are invisible or that a terminal would interpret.

    lines: whether to leave newlines and tabs unescaped.
    """
    if text.isprintable():  # as nearly every text is; the translation is much slower
        return text
    shown = text.translate(_ESCAPES)
    return shown if lines else shown.replace("\n", "\\n").replace("\t", " ")
