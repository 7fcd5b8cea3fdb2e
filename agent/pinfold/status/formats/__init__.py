"""The JSON results of commands: status.py, explanation.py and topology_json.py, and the parts that they share
(allocations.py, interference.py, problems.py).
"""
