"""The protocols of other programs: the runtime (nri.py), systemd (unit_files.py) and the API server (pagination.py,
admission_review.py, access_review.py, lease.py).
"""
