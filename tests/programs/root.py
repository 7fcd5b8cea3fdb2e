"""Installs the programs of `catalog.py` from Debian 12, into a cached directory that the containers mount."""

from pathlib import Path

from tests.programs.catalog import POSTGRESQL_BIN
from tests.systemd.cache import MMDEBSTRAP, OPTIONS, kept, run

PACKAGES = ("postgresql-15", "nginx", "redis-server", "libomp5-14", "gcc", "libc6-dev", "liburing-dev")
SOURCES = sorted(Path(__file__).parent.glob("*.[ch]"))
# A link with -fopenmp would use GCC's library, which does not request the first CPUs again.
COMPILE = (
    "cd /tmp && gcc -O2 -fopenmp -c openmp_server.c && gcc -o /usr/local/bin/openmp_server openmp_server.o -l:libomp.so.5 && "
    "gcc -O2 -o /usr/local/bin/ring_server ring_server.c -l:liburing.a && rm -r /usr/lib/gcc /usr/include"
)
# It listens only on a socket file here.
CREATE_DATABASE = (
    f"export PATH={POSTGRESQL_BIN}:$PATH; initdb --no-sync --auth=trust /tmp/pgdata && "
    "pg_ctl -D /tmp/pgdata -o --listen_addresses= start && pgbench -i -s 2 && pg_ctl -D /tmp/pgdata stop"
)
HOOKS = (
    '--setup-hook=mkdir -p "$1"/etc/postgresql-common',
    '--setup-hook=echo create_main_cluster = false > "$1"/etc/postgresql-common/createcluster.conf',
    "--dpkgopt=force-confold",
    "--dpkgopt=path-exclude=/usr/lib/*/libLLVM*",  # for PostgreSQL's compiler of long queries
    f"--customize-hook=chroot \"$1\" su postgres -c '{CREATE_DATABASE}'",
    '--customize-hook=mv "$1"/tmp/pgdata "$1"/usr/share',
    # The copy that a container makes gets the mode that PostgreSQL requires from its umask.
    '--customize-hook=chmod -R a+rX "$1"/usr/share/pgdata',
    f"--customize-hook=chroot \"$1\" sh -c '{COMPILE}'",
)


def install_programs() -> Path:
    """Return the directory that a container mounts as /usr. Callers must not modify it."""
    recipe = (*OPTIONS, f"--include={','.join(PACKAGES)}", *HOOKS, "bookworm")

    def build(directory: Path) -> None:
        run([*MMDEBSTRAP, *(f"--essential-hook=copy-in {path} /tmp" for path in SOURCES), *recipe, str(directory)])

    return kept("programs", (*recipe, *(path.read_text() for path in SOURCES)), build) / "usr"
