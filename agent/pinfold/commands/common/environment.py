"""Finds environment variables that seem to be meant for pinfold, but that it does not read."""

import re
from collections.abc import Iterator, Mapping
lazy from difflib import SequenceMatcher

lazy from pinfold.config.schema import Config

SOCKET_VARIABLE = "PINFOLD_SOCKET"
_PREFIX = "PINFOLD"
# Kubernetes sets these for each Service of the namespace, such as pinfold-queues, and the chart sets PINFOLD_POD_*.
_SET_BY_KUBERNETES = re.compile(r"PINFOLD_(POD_[A-Z]+=|(\w+_)?(SERVICE_(HOST|PORT)|PORT_[0-9]+_|PORT=[a-z]+://))")


def find_ignored_variables(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each misspelling of PINFOLD_SOCKET, and for each variable that is named after a setting."""
    for name in sorted(environment):
        letters = re.sub(r"[-_.]", "", name.upper())
        if name == SOCKET_VARIABLE or not any(part in letters for part in ("PINF", "FOLD", "SOCK")):
            continue
        if not _SET_BY_KUBERNETES.match(f"{name}={environment[name]}") and (advice := _suggest(letters)):
            yield f"the environment variable {name} has no effect; {advice}"


def _suggest(letters: str) -> str:
    if SequenceMatcher(None, letters, SOCKET_VARIABLE.replace("_", "")).ratio() >= 0.88:
        return f"did you mean {SOCKET_VARIABLE}?"
    if not letters.startswith(_PREFIX):
        return ""
    rest = letters.removeprefix(_PREFIX)
    if rest in ("CONTROLSOCKET", "SOCKETPATH"):
        return f"did you mean {SOCKET_VARIABLE}?"
    if rest.startswith("CONF"):
        return "use the option --config"
    # slow to import

    for key, field in Config.model_fields.items():
        names = getattr(type(field.default), "model_fields", ("",))
        for name in names:
            if rest == f"{key}{name}".upper():
                return f"set {f'{key}.{name}'.rstrip('.')} in the configuration file, or with --set"
    return ""
