"""What an administrator runs beside the agent. The agent's loop uses none of it, and commands/ has the command lines.

Start in the page of a tool:

| tool | what it does |
| --- | --- |
| doctor/ | checks the node, the configuration and the agent |
| support_bundle/ | the archive of `pinfold gather` |
| replay/ | repeats recorded decisions, and compares the results |
| migration/ | moves a node from or to the kubelet's resource managers |
| installation/ | sets up pinfold on a host, and removes it |
| kubectl/ | the kubectl plugin |
| examples/ | the sample machine, and the pods of the demo |

manual.py lists the pages that `pinfold docs` shows and the wheel includes.
"""
