"""The kinds of host activity that can be isolated."""

from enum import StrEnum


class IsolationTarget(StrEnum):
    """Host activity that can be kept off exclusive CPUs. The values are the keys of `enforcement.hostIsolation`."""

    SERVICES = "services"
    INTERRUPTS = "interrupts"
    WORKQUEUES = "workqueues"
