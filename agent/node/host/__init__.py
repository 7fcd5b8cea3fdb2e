"""Keeps the host off exclusive CPUs: the kernel's settings, irqbalance, and one pass that brings both to the goal."""
