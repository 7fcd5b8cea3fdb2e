"""Replays recorded decisions for `pinfold replay`. Each record kind has a pure function from `input` to `output`.

`runner` dispatches records by kind, and `check` compares each result with the recorded one.
"""
