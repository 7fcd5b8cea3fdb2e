"""Options of the static CPU manager policy: names, maturity levels and conflicts (kubelet cm/cpumanager/policy_options.go)."""

from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.errors import BadInputError
from pinfold.model.versions import (
    CPU_OPTIONS,
    DISTRIBUTE_ACROSS_CORES,
    DISTRIBUTE_ACROSS_NUMA,
    FULL_PCPUS_ONLY,
    PREFER_UNCORE,
)
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.go_text import parse_bool, quote

_FIELDS = frozendict({name: each.field for name, each in CPU_OPTIONS.items()})
_ALPHA = frozenset(name for name, each in CPU_OPTIONS.items() if each.beta_since is None)
_BETA = frozenset(name for name, each in CPU_OPTIONS.items() if not each.is_stable) - _ALPHA
_CONFLICTING_PAIRS = (
    (FULL_PCPUS_ONLY, DISTRIBUTE_ACROSS_CORES),
    (DISTRIBUTE_ACROSS_NUMA, DISTRIBUTE_ACROSS_CORES),
    (PREFER_UNCORE, DISTRIBUTE_ACROSS_CORES),
    (PREFER_UNCORE, DISTRIBUTE_ACROSS_NUMA),
)


class CPUOptionError(BadInputError):
    """An option in cpuManagerPolicyOptions is invalid."""

    hint = "check cpuManagerPolicyOptions in the configuration"
    config_keys = ("cpuManagerPolicyOptions",)


@dataclass(frozen=True, slots=True)
class StaticOptions:
    """The static policy's options, each off by default."""

    full_pcpus_only: bool = False
    distribute_across_numa: bool = False
    distribute_across_cores: bool = False
    align_by_socket: bool = False
    strict_reservation: bool = False
    prefer_uncore: bool = False
    spread_by_topology: bool = False  # not configurable; see `PickOptions`

    @classmethod
    def parse(cls, options: Mapping[str, str], gates: FeatureGates) -> StaticOptions:
        """Parse cpuManagerPolicyOptions, checking the options in alphabetical order.

        Raises CPUOptionError, with the kubelet's message, if an option is unknown, its alpha or beta feature gate is off,
        its value is not a Go boolean, or it conflicts with another option.
        """
        values = {
            _FIELDS[name]: _parse_option_value(name, options[name], gates)
            for name in sorted(options)
            if _require_known_option(name)
        }
        for one, other in _CONFLICTING_PAIRS:
            if values.get(_FIELDS[one]) and values.get(_FIELDS[other]):
                raise CPUOptionError(f"static policy options {one} and {other} can not be used at the same time")
        return cls(**values)


def _require_known_option(name: str) -> bool:
    if name not in _FIELDS:
        known = ", ".join(sorted(_FIELDS))
        raise CPUOptionError(f"unknown CPU Manager Policy option: {quote(name)}", hint=f"options are: {known}")
    return True


def _parse_option_value(name: str, text: str, gates: FeatureGates) -> bool:
    for level, names, enabled in (
        ("Alpha", _ALPHA, gates.cpu_manager_policy_alpha_options),
        ("Beta", _BETA, gates.cpu_manager_policy_beta_options),
    ):
        if name in names and not enabled:
            raise CPUOptionError(
                f"CPU Manager Policy {level}-level Options not enabled, but option {quote(name)} provided",
                hint=f"set featureGates: {{CPUManagerPolicy{level}Options: true}}",
            )
    try:
        return parse_bool(text)
    except ValueError as error:
        raise CPUOptionError(f"bad value for option {quote(name)}: {error}", hint="use true or false") from error
