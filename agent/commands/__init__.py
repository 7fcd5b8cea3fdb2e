"""The subcommands of `pinfold`, one per module. `agent.cli` imports only the requested one."""
