"""The extender's view of the cluster, and its answers.

Start in placement.py. It keeps a forecast.py for each node, and the records of pending.py for each pod that needs one.
room.py rejects a node by counts alone; otherwise rebuilt_state.py runs the agent's own decision for the pod's shape (shapes.py).
"""
