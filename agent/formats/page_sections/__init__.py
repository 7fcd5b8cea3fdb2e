"""Sections of the node's status page, which `agent.formats.status_page` assembles. Add a new section here."""
