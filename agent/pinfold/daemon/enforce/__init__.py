"""Enforce: makes the node match the saved state. The rules are in enforcement/rules/ and isolation/rules/.

Start in passes.py, which writes the cgroups of the running containers. Containers that are starting are the job of
daemon/gate/.
"""
