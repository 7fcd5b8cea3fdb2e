"""The `pinfold` command, which also runs as `python -m pinfold`."""

import gc

from pinfold.support.process.own_weight import raise_own_cpu_weight


def main() -> None:
    """Run the command line."""
    raise_own_cpu_weight()  # before the imports, which take most of the startup time
    from pinfold.commands import cli
    from pinfold.commands.common.lifetime import collect_garbage_rarely

    collect_garbage_rarely()
    try:
        cli.main()
    finally:
        gc.freeze()  # skip the interpreter's full collection at exit


if __name__ == "__main__":
    main()
