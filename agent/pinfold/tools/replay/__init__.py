"""Replays recorded decisions for `pinfold replay`. Each record kind has a pure function from `input` to `output`.

Start in runner.py, which dispatches records by kind. To add a kind, write its function and list it in `_FUNCTIONS` there.
check.py compares each result with the recorded one, and decides which differences are known and which results are unsafe.
"""
