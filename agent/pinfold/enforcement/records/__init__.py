"""The files in the state directory that let a restarted agent continue to enforce. checkpoints/FORMATS.md describes them."""
