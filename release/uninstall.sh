#!/bin/sh
# Removes what install.sh has installed, with all pins and changes to the host. It stops no workload.
set -eu

case ${1:-} in
    -h | --help)
        cat << 'END'
Usage: ./uninstall.sh [--plan] [--purge] [--force]
Removes pinfold from this host. Needs root. The script runs `pinfold uninstall --apply`.

  --plan   show the changes without applying them
  --purge  also delete /etc/pinfold, your changes to the unit, and the group pinfold
  --force  delete the state and the program even if another step fails
END
        exit 0
        ;;
esac

program=/usr/local/bin/pinfold
if ! "$program" uninstall --help > /dev/null 2>&1; then
    echo "uninstall.sh: $program is missing or cannot uninstall; to repair or upgrade it, run ./install.sh" >&2
    exit 3
fi
exec "$program" uninstall --apply "$@"
