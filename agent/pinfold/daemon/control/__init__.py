"""The control socket, through which the commands talk to the agent: server.py and client.py.

The handlers of its requests are in daemon/requests/.
"""
