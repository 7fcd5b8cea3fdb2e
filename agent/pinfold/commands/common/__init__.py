"""What several commands share: options, arguments, the search for the agent, and the rollback of files."""
