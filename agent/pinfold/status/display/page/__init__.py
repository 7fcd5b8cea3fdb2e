"""The node's status page. Start in status_page.py, which assembles it from one module for each section.

The sections share elements.py and style.py. Text from users must be escaped with support/display/html_text.py.
"""
