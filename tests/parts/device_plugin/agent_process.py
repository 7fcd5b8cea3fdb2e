"""The agent's side of the plugin in a process that can be killed or frozen: `python -m ... DIRECTORY PROBLEM_FILE`.

It publishes a list for each number of free CPUs on its standard input, and stops at the end of that input.
"""

import sys
from pathlib import Path

from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.in_agent import AgentPlugin
from pinfold.reconcile.tokens.cpu_tokens import CPUToken
from pinfold.support.servers.loop import ServingLoop


def main(directory, problem_file):
    with ServingLoop() as loop:
        plugin = AgentPlugin(
            loop, PluginDirectory(directory), lambda: problem_file.write_text(f"[{plugin.problem or ''}]")
        )
        plugin.start()
        for line in sys.stdin:
            plugin.publish([CPUToken(f"0-{index}", 0 if index < int(line) else None, True) for index in range(64)])
        plugin.begin_stopping()
        plugin.stop()


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
