"""Renders the status for people, without I/O. page/ is the status page; the commands also use the other modules."""
