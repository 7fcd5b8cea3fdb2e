"""Recognizes misspelt names.

`is_similar` is strict, for a name that may belong to another program. `find_similar` suggests a name for one that is wrong.
"""

import re
from difflib import get_close_matches
from functools import lru_cache

SEPARATORS = re.compile(r"[^a-z0-9]+")
_ONE_TYPO, _TWO_TYPOS = 4, 14  # the number of letters from which a word is still recognized with so many typing errors


def find_similar(name: str, known_names: tuple[str, ...], cutoff: float = 0.6) -> str:
    """Return the known name that is probably meant, regardless of letter case, separators and swapped letters; or ""."""
    by_letters = {_strip_separators(known): known for known in known_names}
    letters = _strip_separators(name[:253])
    similar = [known for known in by_letters if sorted(known) == sorted(letters)]
    similar = similar or get_close_matches(letters, by_letters, 1, cutoff)
    return by_letters[similar[0]] if similar else ""


def _strip_separators(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "").replace(" ", "")


def is_similar(text: str, known: str) -> bool:
    """Return whether a text differs from a known one only in letter case, separators and a typing error or two."""
    written, meant = _to_letters(text), _to_letters(known)
    typos = (len(meant) >= _ONE_TYPO) + (len(meant) >= _TWO_TYPOS)
    if abs(len(written) - len(meant)) > typos or len(set(written) ^ set(meant)) > 2 * typos:  # saves time
        return False
    is_other_processor = written[:3] != meant[:3] and {written[:3], meant[:3]} <= {"cpu", "gpu", "tpu", "npu"}
    return not is_other_processor and _is_within(written, meant, typos)


@lru_cache(maxsize=512)
def _to_letters(text: str) -> str:
    return SEPARATORS.sub("", text.lower())


def _is_within(one: str, other: str, edits: int) -> bool:
    """Return whether so many insertions, deletions, substitutions or swaps of neighbors turn one text into the other."""
    if one == other:
        return True
    if not edits or abs(len(one) - len(other)) > edits:
        return False
    same = 0
    while one[same : same + 1] == other[same : same + 1]:
        same += 1
    one, other = one[same:], other[same:]
    rests = [(one[1:], other[1:]), (one[1:], other), (one, other[1:])]
    if one[:2] == other[1::-1]:
        rests.append((one[2:], other[2:]))
    return any(_is_within(*rest, edits - 1) for rest in rests)
