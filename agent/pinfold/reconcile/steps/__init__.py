"""The steps of a reconciliation. ../decide.py runs them, and each changes the working state in reconciliation.py.

In their order, they are known_pods.py, lost_allocations.py, resizes.py and admissions.py.
"""
