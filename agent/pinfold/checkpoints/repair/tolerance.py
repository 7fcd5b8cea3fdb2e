"""The default of `state.memoryTolerance`. It is not in plan.py, so that loading the configuration stays fast."""

DEFAULT_TOLERANCE_MIB = 64
