"""General code that knows nothing about CPUs or allocations. Every subject above it may use it.

Start in log.py for the agent's log, and in output.py for what the commands print.

| package | job |
| --- | --- |
| parsing/ | YAML and JSON from untrusted sources |
| kube/ | the HTTP client for a kubelet or an API server |
| servers/ | what the HTTP and gRPC servers share |
| process/ | the threads, signals and memory of this process |
| display/ | tables, wrapped text and HTML escaping |

| to change | edit |
| --- | --- |
| the format of a log line | log.py |
| the limits on the size and depth of a document | parsing/documents.py |
| the backoff of a thread that has failed | process/worker.py |
| how many clients the servers accept | servers/connections.py |
| the owner and permissions of a socket | servers/sockets.py |
| how a table fits a narrow terminal | display/table.py |
"""
