"""Handles signals without delay, including one that arrives just before the main thread blocks."""

import signal
import socket
import threading
from collections.abc import Callable, Mapping


def handle_signals(actions: Mapping[signal.Signals, Callable[[], None]]) -> None:
    """Run each signal's action in a dedicated thread when the signal arrives. Call this once, from the main thread.

    This uses `signal.set_wakeup_fd`, because ordinary Python handlers can be delayed. A signal does not interrupt the
    main thread's blocking call if it arrives just before that call, or is delivered to another thread.
    """
    read_end, write_end = socket.socketpair()
    write_end.setblocking(False)
    for number in actions:
        signal.signal(number, lambda *_: None)
    signal.set_wakeup_fd(write_end.fileno(), warn_on_full_buffer=False)
    threading.Thread(
        target=_dispatch_signals, args=(read_end, write_end, dict(actions)), name="signals", daemon=True
    ).start()


def _dispatch_signals(
    read_end: socket.socket, _write_end: socket.socket, actions: Mapping[int, Callable[[], None]]
) -> None:
    """Run the action of each signal that arrives on the wakeup socket.

    _write_end: unused; holding this reference keeps the socket open.
    """
    while numbers := read_end.recv(64):
        for number in numbers:
            if number in actions:
                actions[number]()
