"""Lays out text for people: table.py and terminal_text.py for a terminal, and html_text.py for a page. It is pure.

Text from users is escaped where it is rendered, by `pinfold.model.text.safe_text` or by html_text.py.
The text of a subject is in that subject's own `display` package.
"""
