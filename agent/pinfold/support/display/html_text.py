"""Renders HTML and SVG from template strings, so that untrusted text, such as a pod's name, stays text.

Markup is a `Template`: the literal parts of t"<b>{name}</b>" are written as they are. An interpolated template is markup
too, and the items of a list or tuple are written one after another. Every other value is text, and is escaped for use in
an element or a quoted attribute. The format spec `lines`, as in t"<pre>{text:lines}</pre>", keeps newlines and tabs.

`Template(text)` declares that a string is markup. It is only for style sheets, scripts and `Rendered` values.
"""

from collections.abc import Iterable
from html import escape
from string.templatelib import Template, convert
from typing import NewType

from pinfold.model.text.safe_text import visible

Rendered = NewType("Rendered", str)  # markup whose text is escaped


def render(markup: Template) -> Rendered:
    """Return the HTML or SVG of a template."""
    html = ""
    for part in markup:
        if isinstance(part, str):
            html += part
        else:
            html += _render_value(convert(part.value, part.conversion), part.format_spec)
    return Rendered(html)


def _render_value(value: object, format_spec: str) -> str:
    if isinstance(value, Template):
        return render(value)
    if isinstance(value, (list, tuple)):
        return "".join([_render_value(item, format_spec) for item in value])
    if format_spec == "lines":
        return escape(visible(str(value), lines=True))
    return escape(visible(format(value, format_spec)))


def join(separator: Template, items: Iterable[Template | str]) -> Template:
    """Return the items with a separator between them. Each is rendered at once, so a long table needs little memory."""
    return Template(render(separator).join([_render_value(item, "") for item in items]))
