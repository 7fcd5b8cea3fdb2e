"""The files that persist across restarts of the agent. file_names.py lists those of the state directory."""
