"""The steps of one pass over the cgroups. daemon/enforce/passes.py calls them.

Start in scope.py, which selects the pods to visit from what has changed since last_pass.py. reader.py reads their
cgroups, and verdicts.py reads back what was written. The start gate follows a pass through progress.py.
"""
