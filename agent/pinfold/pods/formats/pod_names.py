"""Resolves pod names on the command line (NAME, pod/NAME, NAMESPACE/NAME) and suggests corrections for typos."""

import difflib
from collections.abc import Iterable, Sequence

_SIMILARITY_CUTOFF = 0.5  # low, because names are short: "bd" should match "db"
KINDS = ("pod", "pods", "po")  # the prefixes that kubectl accepts before a pod name


def full_names(name: str, namespace: str | None = None) -> Sequence[str]:
    """Return each "NAMESPACE/NAME" that a pod argument can mean, most likely first.

    There can be several: in `pod/db`, `pod` may be either the resource type or a namespace.
    """
    first, _, rest = name.partition("/")
    if not rest:
        return (f"{namespace or 'default'}/{first}",)
    if first not in KINDS:
        return (name,)
    if "/" in rest:
        return (rest,)
    own = f"{namespace or 'default'}/{rest}"
    return (name, own) if namespace is None else (own,)


def similar_pod(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint with the most similar known pod, or "". Names have the form "NAMESPACE/NAME"."""
    namespace, _, own = name.partition("/")
    # prefer the same name in another namespace, then a similar name, starting with the same namespace
    pods = sorted(known, key=lambda each: each.partition("/")[0] != namespace)
    by_name = {each.partition("/")[2]: each for each in reversed(pods)}
    near = [own] if own in by_name else difflib.get_close_matches(own, by_name, 1, _SIMILARITY_CUTOFF)
    return f"did you mean {by_name[near[0]]}?" if near else ""
