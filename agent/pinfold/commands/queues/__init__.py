"""`pinfold queues`. command.py has the queries, and serve.py has `pinfold queues serve`."""
