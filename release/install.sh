#!/bin/sh
# Installs or upgrades pinfold from this bundle, without network access. uninstall.sh removes it.
set -eu
cd "$(dirname "$0")"

usage() {
    cat << 'END'
Usage: ./install.sh [--prefix DIR]
Installs or upgrades pinfold from this directory. Needs root and no network.

  --prefix DIR  installation directory (default: /opt/pinfold)

The script verifies SHA256SUMS and the requirements in BUNDLE.txt. It then installs pinfold with its own Python, the systemd
unit, the group, the directories, the man page, shell completion and, the first time, a configuration. It does not start or
restart the agent, and running pods are not affected. If the script is interrupted, run it again.
END
}

die() {
    printf 'install.sh: %s\n' "$1" >&2
    exit "${2:-3}"
}

prefix=/opt/pinfold
while [ $# -gt 0 ]; do
    case $1 in
        --prefix)
            [ $# -ge 2 ] || die "--prefix needs a directory" 2
            prefix=$2
            shift 2
            ;;
        -h | --help)
            usage
            exit 0
            ;;
        *) die "unknown option $1; see ./install.sh --help" 2 ;;
    esac
done
case $prefix in
    *[\#\&:\\]*) die "--prefix $prefix: must not contain #, &, a colon or a backslash" 2 ;;
    *[[:space:]\"\'%]*) die "--prefix $prefix: must not contain spaces, quotes or %" 2 ;;
    /*) ;;
    *) die "--prefix $prefix: must be an absolute path" 2 ;;
esac

[ "$(id -u)" = 0 ] || die "needs root"
[ ! -e /usr/lib/systemd/system/pinfold.service ] || die "pinfold is installed as a package: upgrade it with apt, or remove it first"
sha256sum --check --quiet SHA256SUMS || die "the bundle is damaged: download it again; nothing has been installed"
machine=$(sed -n 's/^needs \([^,]*\),.*/\1/p' BUNDLE.txt)
[ "$(uname -m)" = "$machine" ] || die "this bundle is for $machine: build one with --machine $(uname -m)"
if command -v systemd-sysusers > /dev/null; then
    systemd=$(systemd-sysusers --version | sed -n '1s/^systemd \([0-9]*\).*/\1/p')
    [ "${systemd:-0}" -ge 252 ] || die "needs systemd 252 or later, but this host has ${systemd:-an unknown version}: upgrade the host, or use the Helm chart"
fi
for directory in "$prefix" /etc/pinfold /etc/systemd/system /etc/sysusers.d /etc/tmpfiles.d /usr/local/bin /usr/local/share; do
    while [ ! -e "$directory" ] && [ ! -L "$directory" ]; do directory=$(dirname "$directory"); done
    if [ ! -d "$directory" ] || [ ! -w "$directory" ]; then die "$directory is not a writable directory"; fi
done
pinfold/bin/python3 -I -c 'import grpc, pydantic' || die "the bundle does not run on this host; it $(grep '^needs' BUNDLE.txt)"

pinfold/bin/python3 -I -m pinfold.tools.installation.bundle "$prefix" || exit 3
share=$prefix/share

link() {
    mkdir -p "$(dirname "$2")"
    ln -sf "$1" "$2"
}
link "$prefix/bin/pinfold" /usr/local/bin/pinfold
link "$share/man/man1/pinfold.1" /usr/local/share/man/man1/pinfold.1
link "$share/bash-completion/completions/pinfold" /usr/local/share/bash-completion/completions/pinfold
link "$share/zsh/site-functions/_pinfold" /usr/local/share/zsh/site-functions/_pinfold
link "$share/fish/vendor_completions.d/pinfold.fish" /usr/local/share/fish/vendor_completions.d/pinfold.fish

units=$share/pinfold/systemd
# An agent that has run without a configuration file keeps the defaults.
if [ ! -f /etc/systemd/system/pinfold.service ] && [ ! -e /etc/pinfold/config.yaml ] && [ ! -L /etc/pinfold/config.yaml ]; then
    config=$("$prefix/bin/python" -I -m pinfold.tools.installation.first_config < "$units/config.yaml")
    (umask 022 && mkdir -p /etc/pinfold && printf '%s\n' "$config" > /etc/pinfold/config.yaml)
fi
mkdir -p /etc/systemd/system
for unit in pinfold.service pinfold-boot.service pinfold-device-plugin.service; do
    sed "s#/opt/pinfold/#$prefix/#g" "$units/$unit" > "/etc/systemd/system/$unit.new"
    mv "/etc/systemd/system/$unit.new" "/etc/systemd/system/$unit"
done
install -D -m 0644 "$units/sysusers.d/pinfold.conf" /etc/sysusers.d/pinfold.conf
install -D -m 0644 "$units/tmpfiles.d/pinfold.conf" /etc/tmpfiles.d/pinfold.conf
if command -v systemd-sysusers > /dev/null; then
    systemd-sysusers
    systemd-tmpfiles --create /etc/tmpfiles.d/pinfold.conf
fi
"$prefix/bin/python" -I -m pinfold.tools.installation.guards
if [ -d /run/systemd/system ]; then
    # A reload clears memory.oom.group in containers.
    grouped=$(grep -rlsx 1 --include=memory.oom.group /sys/fs/cgroup | grep '\.scope/[^/]*$' || true)
    systemctl daemon-reload
    for file in $grouped; do { echo 1 > "$file"; } 2> /dev/null || true; done
fi

/usr/local/bin/pinfold --version
echo "Next: review /etc/pinfold/config.yaml, run 'pinfold config check' and 'pinfold doctor', then 'systemctl enable --now pinfold'"
echo "(after an upgrade, 'systemctl restart pinfold', and 'systemctl try-restart pinfold-device-plugin'). Nothing has been started."
