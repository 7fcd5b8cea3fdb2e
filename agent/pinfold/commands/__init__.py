"""The command line: one module or package for each command. A command parses options, calls its subject and prints the result.

Start in cli.py, which lists the commands and prints their errors. A command's options and help stand on the function that does
its work. A command with helpers is a package, which starts in `command`: checkpoint/, config/, demo/, docs/, explain/,
occupancy/, pin/, queues/ and run/. common/ has what several commands share.

Help and completion load a command's module, so it imports lazily what its options do not need. A constant, a base class, a
default argument or the field of a dataclass resolves a lazy name at once, and belongs in a module that is imported lazily.

kubectl.py is the separate entry point of `kubectl pinfold`, with its options; cluster.py does its work.

| to change | edit |
| --- | --- |
| the list of commands, their summaries in `--help`, or their synonyms | cli.py |
| a command's options or help | its function; then run `make generate` |
| which agent a command connects to | common/agent_discovery.py |
| an option that several commands have | common/options.py |
| how an argument names a pod or a manifest | common/pod_arguments.py |
"""
