"""Runs the `pinfold` command as `python -m agent`."""

from agent.cli import main

main()
