"""Reads the machine's topology and activity from sysfs and procfs under any root directory."""
