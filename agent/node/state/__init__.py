"""The files that persist across restarts of the agent."""
