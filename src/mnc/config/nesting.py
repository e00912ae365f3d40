"""Reject settings that are nested so deeply that using them would raise a RecursionError."""

from typing import Final

MAX_DEPTH: Final = 200
"""MongoDB's nesting limit for documents. No valid setting needs more."""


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
