"""The subcommands of `pinfold`, one per module. `pinfold.commands.cli` imports only the requested one."""
