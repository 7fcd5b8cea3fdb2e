"""Reads the machine's topology from sysfs under any root directory.

Start in reader.py, which combines the other readers. files.py records a warning for each invalid file.
"""
