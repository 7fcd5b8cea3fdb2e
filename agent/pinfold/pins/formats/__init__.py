"""Decodes the text of systemd's unit files. pins/unit_files.py reads them."""
