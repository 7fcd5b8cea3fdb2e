"""Queue results as JSON (`encode`), as terminal text (`text`) and as an HTML page (`page`). The last two share `amounts`."""
