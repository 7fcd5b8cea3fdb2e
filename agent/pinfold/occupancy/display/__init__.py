"""Renders an occupancy report as the text of `pinfold occupancy`, without I/O."""
