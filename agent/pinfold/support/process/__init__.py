"""The process itself: its threads, its signals, its memory, and the pod or systemd service that it runs in.

Start in worker.py, on which the background threads run. bounded_calls.py runs a call that may hang, and
service_manager.py reports readiness to systemd and feeds its watchdog.

This file imports nothing, because own_weight.py runs before all other imports.
"""
