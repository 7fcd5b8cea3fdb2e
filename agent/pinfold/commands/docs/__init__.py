"""`pinfold docs`. command.py finds the page, and imports rendering.py only for a terminal."""
