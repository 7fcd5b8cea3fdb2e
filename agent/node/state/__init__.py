"""The files that persist across restarts of the agent. names.py lists those of the state directory."""
