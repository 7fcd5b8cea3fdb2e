"""`pinfold queues`. command.py has the subcommands, and serve.py runs the accountant.

options.py has the options that the queries share, and context.py reads their input.
"""
