"""Decide: calls `pinfold.reconcile`, and saves the result before anything acts on it.

Start in state.py, which holds the allocations, rules and mode in effect. desired.py holds the configuration, topology and
mode that are still to be committed, and rules.py builds the rules (node_rules.py) from them.
"""
