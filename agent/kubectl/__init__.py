"""The kubectl plugin `kubectl pinfold`: commands (cli.py), API requests (client.py) and output formats (printer.py).

What it shows is decided in `agent.fleet`.
"""
