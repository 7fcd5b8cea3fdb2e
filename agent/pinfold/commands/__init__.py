"""The command line: one module or package for each command. A command parses options, calls its subject and prints the result.

Start in cli.py, which lists the commands and prints their errors. declarations/ has each command's options and help, and the
module of the same name here does its work. A command with helpers is a package, whose work starts in `command`: checkpoint/,
config/, demo/, docs/, explain/, pin/, queues/ and run/. common/ has what several commands share.

kubectl.py is the separate entry point of `kubectl pinfold`, with its declarations; cluster.py does its work.

| to change | edit |
| --- | --- |
| the list of commands, their summaries in `--help`, or their synonyms | cli.py |
| a command's options or help | its function in declarations/; then run `make generate` |
| which agent a command connects to | common/agent_discovery.py |
| an option that several commands have | common/options.py |
| how an argument names a pod or a manifest | common/pod_arguments.py |
"""
