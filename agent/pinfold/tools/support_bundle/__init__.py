"""The support bundle, which `pinfold gather` writes, and `pinfold replay` and `pinfold explain` read.

Start in archive.py, which has the layout and the size limits. redaction.py decides which names and fields are hidden,
decisions.py applies that to the decision log, and collector.py decides what is collected.
"""
