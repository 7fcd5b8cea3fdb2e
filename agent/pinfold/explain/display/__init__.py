"""The output of `pinfold explain`. explanation.py builds it, as text with text.py and as JSON with encoding.py."""
