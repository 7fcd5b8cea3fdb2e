"""The `pinfold` command, which also runs as `python -m pinfold`."""

import gc

from pinfold.support.process.own_weight import raise_own_cpu_weight
lazy from pinfold.commands import cli
lazy from pinfold.commands.common.lifetime import collect_garbage_rarely


def main() -> None:
    """Run the command line."""
    raise_own_cpu_weight()  # before the imports, which take most of the startup time
    collect_garbage_rarely()
    try:
        cli.main()
    finally:
        gc.freeze()  # skip the interpreter's full collection at exit


if __name__ == "__main__":
    main()
