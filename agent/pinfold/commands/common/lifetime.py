"""A process is set up for a command that soon ends. A command that runs until it is stopped undoes that."""

import gc

from pinfold.support.progress import stop_progress

_USUAL_THRESHOLDS = gc.get_threshold()
_YOUNG_OBJECTS = 200_000  # more than the imports of a command create


def collect_garbage_rarely() -> None:
    """Spare a command the garbage collections during its imports, which free almost nothing."""
    gc.set_threshold(_YOUNG_OBJECTS)


def run_until_stopped() -> None:
    """Show no progress, and collect garbage as usual. Call it before the command forks, or hands over the terminal.

    Call it after the first use of the command's larger lazy imports, which it would slow down.
    """
    stop_progress()
    gc.set_threshold(*_USUAL_THRESHOLDS)
