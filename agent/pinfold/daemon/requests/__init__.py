"""The handlers of the control socket's requests.

Those in changes.py run in the reconcile loop. Those in queries.py change nothing, and only read the published view.
"""
