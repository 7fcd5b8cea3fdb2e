"""Parses an HTML page into elements and text for assertions."""

from html.parser import HTMLParser

VOID = {"meta", "link", "rect", "path", "br", "wbr", "input"}
# It leaves an element, a title or an attribute in either kind of quotes, unless it is escaped.
HOSTILE = "\"' onload=x y=</title><i>&amp;\x00\x1b\n\u202e\ud800"


class Outline(HTMLParser):
    """An HTML parser that records every element with its attributes, the text, and whether the tags are balanced."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.words: list[str] = []
        self.open: list[str] = []
        self.wrong: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))
        closed = self.get_starttag_text() or ""
        if tag not in VOID and not closed.endswith("/>"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag in VOID:
            return
        if not self.open or self.open[-1] != tag:
            self.wrong.append(tag)
        else:
            self.open.pop()

    def handle_data(self, data: str) -> None:
        self.words.append(data)

    @property
    def shape(self) -> list[tuple[str, list[str]]]:
        """The name of each element, with the names of its attributes."""
        return [(tag, sorted(attributes)) for tag, attributes in self.elements]

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.words).split())
