"""The node's status page. Start in status_page.py, which assembles it from one module for each section.

The sections share elements.py and style.py. They return template strings, which support/display/html_text.py renders.
"""
