"""The annotations in which an agent publishes its status, its allocations and the inputs of admission. All of it is pure.

Start in publish.py, which builds them from the agent's state. The kubectl plugin (tools/kubectl/) and the scheduler
extender (parts/scheduler/) read them.
"""
