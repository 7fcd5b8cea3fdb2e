"""`pinfold demo`. command.py has the steps of the demo, and agent_process.py runs its agent."""
