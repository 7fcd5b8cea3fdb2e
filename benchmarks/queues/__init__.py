"""The queue rules and the accountant."""
