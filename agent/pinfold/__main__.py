"""The `pinfold` command, which also runs as `python -m pinfold`."""

from pinfold.support.process.own_weight import raise_own_cpu_weight


def main() -> None:
    """Run the command line."""
    raise_own_cpu_weight()  # before the imports, which take most of the startup time
    from pinfold.commands import cli

    cli.main()


if __name__ == "__main__":
    main()
