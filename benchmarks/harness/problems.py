"""The errors that prevent a benchmark from producing results."""


class CannotRunError(Exception):
    """The machine or user lacks a prerequisite of the benchmark."""


class WrongResultError(Exception):
    """The code under measurement misbehaved, so the results would be meaningless."""
