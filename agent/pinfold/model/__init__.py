"""The data model: immutable values without I/O. It depends on no other pinfold package."""
