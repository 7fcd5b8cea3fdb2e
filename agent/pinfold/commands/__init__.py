"""The command line: one module or package for each command. A command parses options, calls its subject and prints the result.

Start in cli.py, which lists the commands and prints their errors. It imports only the requested command, and a command imports
what is slow inside the function that needs it. kubectl.py is the separate entry point of `kubectl pinfold`.

A command with helpers is a package: checkpoint/, config/, demo/, docs/, explain/, pin/, queues/ and run/. Each has its options
in a module named `command`. common/ has what several commands share.

| to change | edit |
| --- | --- |
| the list of commands, their summaries in `--help`, or their synonyms | cli.py |
| a command's help | the docstring of its function; then run `make generate` |
| which agent a command connects to | common/agent_discovery.py |
| an option that several commands have | common/options.py |
| how an argument names a pod or a manifest | common/pod_arguments.py |
"""
