"""What the HTTP and gRPC servers share. Start in loop.py, the thread in which they all run.

| to change | edit |
| --- | --- |
| HTTP | http.py; routes.py has the types of the handlers, and health.py the probes |
| the limits on clients | connections.py; grpc.py for calls and unread responses |
| certificates, unix sockets or TCP ports | tls.py, sockets.py, ports.py |
| the restart of a server that has lost its socket, or waits for its port | supervisor.py |

The services themselves are in podresources/, status/ and daemon/control/. startup/servers.py starts them.
"""
