"""The output of `pinfold topology`: a text tree (text.py), an SVG diagram (svg.py) and JSON (encoding.py)."""
