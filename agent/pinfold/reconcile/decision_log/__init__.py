"""The records of the decision log, which `pinfold replay` reads. checkpoints/FORMATS.md describes them.

Start in rounds.py, which encodes what `decide` was given and what it returned. tables.py has the parts that last from one
record to the next, and what the log omits of a pod. records.py and node.py encode and decode the node. `pinfold explain` and
the annotations use those too.

To add an input of `decide`, add it to `_encode_observation` and `decode_observation`, and raise `SCHEMA`. If it has a name,
also add it to `pinfold.tools.support_bundle.redaction`.
"""
