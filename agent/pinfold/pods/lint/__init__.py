"""Finds mistakes in a pod without a machine: in its resources (resources.py), fields (fields.py) and metadata (metadata.py).

../formats/manifest_findings.py collects the findings for `pinfold explain --lint` and for the agent.
"""
