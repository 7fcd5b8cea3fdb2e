"""Sets up the agent after the Debian package is unpacked: `python -m pinfold.tools.installation.package [PREVIOUS_VERSION]`.

debian/postinst runs this module. It reports a problem instead of failing, because the package is installed by then.

An upgrade restarts only pinfold's own units, and never changes /etc/pinfold; the new default configuration is in
/usr/share/pinfold. A masked unit is not restarted, and a disabled one only if it is running.

The package takes over an installation in /opt/pinfold. Its unit, sysusers and tmpfiles files in /etc are deleted unless
they were edited, and drop-ins stay. /opt/pinfold/bin/pinfold becomes a link to /usr/bin/pinfold, so units that use it or
/usr/local/bin/pinfold keep working. The rest of /opt/pinfold stays until the package is removed.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pinfold.config.kubelet.locate import Kubelet, locate_kubelet
from pinfold.config.resolve.kubelet.policy import detect_kubelet_policy
from pinfold.errors import AgentError
from pinfold.startup.foreign_state import is_state_foreign
from pinfold.tools.installation.affinities import preserving_affinities
from pinfold.tools.installation.environment import COMMAND_LINK, COPIES, find_environment
from pinfold.tools.installation.first_config import adapt_example
from pinfold.tools.installation.guards import add_guards
from pinfold.tools.installation.host import (
    CONFIG_DIRECTORY,
    ONLY_THIS_UNIT,
    PLUGIN_UNIT,
    UNIT,
    Host,
    SystemctlError,
    read_link,
)
from pinfold.tools.installation.pins import add_inhibitor_checks
from pinfold.tools.installation.settings import find_config_file, read_config

_EXAMPLE = "/usr/share/pinfold/config.yaml"
_POLICY_KEYS = re.compile(r"^(?=(cpuManagerPolicy|reservedSystemCPUs|topologyManagerPolicy):)", re.MULTILINE)
_POLICY_RC = "/usr/sbin/policy-rc.d"
_FORBIDDEN = 101  # the exit status with which policy-rc.d forbids an action


def configure(host: Host, *, is_first: bool) -> Iterator[str]:
    """Take over an earlier installation, install the configuration, and start or restart the agent.

    Yields messages for the administrator. Raises AgentError or OSError.

    is_first: whether the package was not installed before, or was purged.
    """
    had_unit = os.path.lexists(host.path(COPIES[UNIT])) and read_link(host.path(COPIES[UNIT])) != os.devnull
    was_in_use = had_unit and (bool(host.list_enablement_links()) or host.is_active(UNIT))
    yield from _take_over(host)
    host.reload_systemd()  # first, because the unit may name the configuration file
    config, is_valid = read_config(find_config_file(host), {"node.root": str(host.root)})
    is_updated = is_valid and add_inhibitor_checks(host, Path(config.state.directory))
    if add_guards(host, config) or is_updated:
        host.reload_systemd()
    kubelet = locate_kubelet(config)
    if is_first and not was_in_use:  # an agent that has run without a configuration file keeps the defaults
        _install_config(host, kubelet)
    has_plugin = host.is_active(PLUGIN_UNIT) or bool(host.list_enablement_links(PLUGIN_UNIT))
    if any(host.list_agents().values()) or (is_valid and is_state_foreign(config, host.path(config.state.directory))):
        yield "Another agent, such as the chart's, manages this node, so pinfold.service was not started."
        yield "Run only one of them; see `pinfold docs systemd`."
        if has_plugin:  # it can run beside the chart
            yield from _start(host, PLUGIN_UNIT)
        return
    if is_first and not had_unit and not _is_masked(host, UNIT):
        host.systemctl("preset", UNIT)
    yield from _start(host, UNIT)
    if has_plugin:
        yield from _start(host, PLUGIN_UNIT)  # second, so that the agent takes over meanwhile
    elif is_valid and config.devicePlugin is not None:
        yield f"Run `systemctl enable --now {PLUGIN_UNIT}`, so that a failure of the agent cannot fail pods with devices."
    if is_valid and kubelet.is_present and not config.sources.has_kubelet_source:
        manual = "`pinfold docs migration`" if _pins(kubelet) else "`pinfold docs kubernetes`"
        yield f"This is a Kubernetes node. pinfold changes no container until you configure it; see {manual}."
        yield "To use the Helm chart here instead, run `apt purge pinfold` first."


def _take_over(host: Host) -> Iterator[str]:
    if (environment := find_environment(host)) is not None and not environment.is_taken_over:
        edited = environment.list_edited_copies()
        for step in environment.take_over():
            step.apply()
        yield f"The package has replaced the installation in {environment.prefix}, whose command is now a link."
        for path in edited:
            yield f"{path} has your changes, so it is kept. It overrides the package's file until you delete it."
    link = host.path(COMMAND_LINK)
    if link.exists() and link.resolve() != Path("/usr/bin/pinfold"):
        yield f"{COMMAND_LINK} hides the package's command; delete it."


def _pins(kubelet: Kubelet) -> bool:
    return any(detect_kubelet_policy(kubelet).conflicts())


def _install_config(host: Host, kubelet: Kubelet) -> None:
    path = host.path(CONFIG_DIRECTORY) / "config.yaml"
    if os.path.lexists(path):
        return
    text = adapt_example(host.path(_EXAMPLE).read_text(encoding="utf-8"), host)
    path.parent.mkdir(parents=True, exist_ok=True)
    # A migration copies the kubelet's policies only if pinfold's configuration does not set them.
    path.write_text(_POLICY_KEYS.sub("#", text) if _pins(kubelet) else text, encoding="utf-8")


def _is_masked(host: Host, unit: str) -> bool:
    return any(read_link(host.path(f"/{top}/systemd/system/{unit}")) == os.devnull for top in ("etc", "run"))


def _start(host: Host, unit: str) -> Iterator[str]:
    """Restart a unit if it is running, and otherwise start it if it is enabled."""
    if not host.runs_systemd:
        return
    action = "restart" if host.is_active(unit) else "start"
    if _is_masked(host, unit) or (action == "start" and not host.list_enablement_links(unit)):
        yield f"{unit} is masked or disabled, so it was not {action}ed."
    elif _is_forbidden(host, unit, action):
        yield f"{_POLICY_RC} does not allow the {action} of {unit}."
    else:
        try:
            host.systemctl(action, ONLY_THIS_UNIT, unit)
        except SystemctlError:
            subject = "The agent" if unit == UNIT else "The device plugin"
            name = unit.removesuffix(".service")
            yield f"{subject} did not start. Run `pinfold doctor` and `journalctl -u {name}` to see why."


def _is_forbidden(host: Host, unit: str, action: str) -> bool:
    """Ask the local policy for services, as deb-systemd-invoke(1p) does. That program cannot pass a job mode."""
    with suppress(OSError):
        return subprocess.run([host.path(_POLICY_RC), unit, action], check=False).returncode == _FORBIDDEN
    return False


def main() -> None:
    """Configure the package on this host."""
    try:
        with preserving_affinities(host := Host()):
            for message in configure(host, is_first=not any(sys.argv[1:])):
                print(f"pinfold: {message}")
    except (AgentError, OSError) as error:
        sys.exit(f"pinfold: error: {error}")


if __name__ == "__main__":
    main()
