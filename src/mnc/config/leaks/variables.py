"""Recognize the variables whose misspelling would leave fields unhidden.

Every word of a variable's name must resemble a word of the setting, so other programs' variables
such as MONGO_USER, MONGO_CONFIG and MONGO_EXCLUDE_COLLECTIONS don't match.
"""

from collections.abc import Collection
from difflib import get_close_matches
from typing import Final

_OWNERS: Final = ("MONGO", "MONGODB", "MNC", "NATS")
_FILLERS: Final = ("FIELDS", "FILE", "LIST")
_VERBS: Final = {
    "MONGO_EXCLUDE_FIELDS": ("EXCLUDE", "EXCLUDING", "HIDE", "HIDDEN"),
    "MONGO_INCLUDE_FIELDS": ("INCLUDE", "INCLUDING", "ALLOW"),
    "MONGO_MASK_FIELDS": ("MASK", "MASKING", "REDACT", "HASH"),
}
_CONFIGS: Final = ("CONFIG", "CONFIGURATION", "CFG", "SETTINGS", "TOML")


def meant_list(variable: str) -> str | None:
    """Return the list of fields that a variable is a misspelling of, if any."""
    words = _words(variable)
    has_owner = any(_is_like(it, _OWNERS) for it in words)
    rest = [it for it in words if has_owner and not _is_like(it, (*_OWNERS, *_FILLERS))]
    for setting, verbs in _VERBS.items():
        is_close = len(rest) == 1 and _closest_verb(rest[0]) in verbs
        if is_close or setting.replace("_", "") in {"".join(words), "MONGO" + "".join(words)}:
            return setting
    return None


def means_config(variable: str) -> bool:
    """Return whether a variable is a misspelling of MNC_CONFIG."""
    match [it for it in _words(variable) if it not in {"FILE", "PATH"}]:
        case ["MNC" | "MCN", word]:
            return _is_like(word, _CONFIGS)
        case words:
            return words == ["MNCCONFIG"]


def _words(variable: str) -> list[str]:
    return variable.upper().replace("-", "_").replace("_", " ").split()


def _closest_verb(word: str) -> str | None:
    return _closest(word, [verb for verbs in _VERBS.values() for verb in verbs])


def _is_like(word: str, known: Collection[str]) -> bool:
    return _closest(word, known) is not None


def _closest(word: str, known: Collection[str]) -> str | None:
    swapped = (it for it in known if sorted(it) == sorted(word))
    return next(swapped, None) or next(iter(get_close_matches(word, known, 1, 0.8)), None)
