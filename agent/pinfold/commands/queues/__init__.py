"""`pinfold queues`. command.py has the queries, and imports serve.py only for `pinfold queues serve`."""
