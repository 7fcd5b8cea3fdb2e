"""`pinfold checkpoint`. command.py has the subcommands for state files.

importing.py, exporting.py and migrate.py have those that migrate a node, with tools/migration/.
"""
