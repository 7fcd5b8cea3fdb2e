"""The records of the decision log, which `pinfold replay` reads. records.py encodes them, and node.py decodes their node."""
