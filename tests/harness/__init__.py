"""Builders, fakes and helpers that the tests of several packages share."""
