"""Talks to systemd. Start in client.py, which calls it over D-Bus. drop_ins.py writes files for its next daemon-reload."""
