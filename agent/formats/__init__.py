"""Encoders and decoders between external formats and the values of `agent.model`. Pure functions, no I/O."""
