"""Compares two configurations by meaning."""

from collections.abc import Iterator
from zlib import crc32

from pinfold.config.schema import Config, Section
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity


def find_differing_keys(running: Config, wanted: Config) -> list[str]:
    """Return the dotted keys whose values differ in meaning. A map, a list, or a section that is added or removed is one key."""
    return list(_compare_sections(_normalize(running), _normalize(wanted), ""))


def _normalize(config: Config) -> Config:
    """Return the configuration with one spelling for equal CPU lists and reservations, and with implied sections."""
    amounts = {
        key: {name: str(Quantity.parse(text).number) for name, text in getattr(config, key).items()}
        for key in ("systemReserved", "kubeReserved")
    }
    resources = config.podResources.model_copy(update={"upstream": config.upstream})
    cpus = str(CPUSet.parse(config.reservedSystemCPUs))
    return config.model_copy(update={**amounts, "reservedSystemCPUs": cpus, "podResources": resources})


def _compare_sections(running: Section, wanted: Section, prefix: str) -> Iterator[str]:
    for key in type(running).model_fields:
        old, new = getattr(running, key), getattr(wanted, key)
        if isinstance(old, Section) and isinstance(new, Section):
            yield from _compare_sections(old, new, f"{prefix}{key}.")
        elif old != new:
            yield prefix + key


def digest_config(config: Config) -> str:
    """Return a checksum of all values, by which another process can recognize the configuration."""
    return f"{crc32(ascii(config.model_dump()).encode()):08x}"
