"""Reject absurdly nested settings, which would raise a RecursionError wherever they are used."""

from typing import Final

MAX_DEPTH: Final = 200
"""MongoDB's limit for nested documents, and so for anything that a setting can describe."""


def is_too_deep(value: object) -> bool:
    """Return whether dictionaries and lists are nested more than MAX_DEPTH levels deep."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        level = [
            inner
            for outer in level
            if isinstance(outer, dict | list)
            for inner in (outer.values() if isinstance(outer, dict) else outer)
        ]
    return bool(level)
