"""Tests of the renderer of HTML and SVG: only templates are markup, and every other value is escaped."""

from pathlib import PurePath
from string.templatelib import Template

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.display.html_text import join, render

TEXT = "<i>"
BOLD = t"<b>{TEXT}</b>"


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        pytest.param(t"<p>{BOLD}</p>", "<p><b>&lt;i&gt;</b></p>", id="a template is markup, and is escaped once"),
        pytest.param(t"{[t'<br>', (TEXT, t'<hr>'), []]}", "<br>&lt;i&gt;<hr>", id="a string in a list is text"),
        pytest.param(t"{PurePath(TEXT)} {None}", "&lt;i&gt; None", id="any other value is text"),
        pytest.param(t"{render(t'<br>')}", "&lt;br&gt;", id="rendered markup is a string"),
        pytest.param(t"{0.125:.1%} {7:&>3}", "12.5% &amp;&amp;7", id="a format spec applies before the escaping"),
        pytest.param(t"{TEXT!r} {'é'!a}", "&#x27;&lt;i&gt;&#x27; &#x27;\\xe9&#x27;", id="so does a conversion"),
        pytest.param(t"{'a\n\tb\x1b\u202e\ud800'}", "a\\n b\\u001b\\u202e\\ud800", id="control characters are shown"),
        pytest.param(t"{'<\n\tb\x1b':lines}", "&lt;\n\tb\\u001b", id="lines keeps newlines and tabs"),
        pytest.param(join(t"<br>", [TEXT, t"<hr>", "a"]), "&lt;i&gt;<br><hr><br>a", id="join separates items"),
        pytest.param(join(t"<br>", []), "", id="join accepts no items"),
    ],
)
def test_only_templates_are_markup(markup: Template, expected: str) -> None:
    assert render(markup) == expected


@given(st.text(st.characters()))
def test_escaped_text_has_no_markup_or_control_characters(text: str) -> None:
    shown = render(t"{text}")
    assert not set(shown) & set("<>\"'\n\t\x00\x1b\u202e\u2066")
    assert shown.encode().decode() == shown
