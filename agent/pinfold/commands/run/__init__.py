"""`pinfold run`. command.py starts the agent, and imports directory.py only for `--directory`."""
