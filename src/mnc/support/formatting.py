"""Formats sizes, durations, versions and lists of names for messages. Pure."""

from collections.abc import Sequence

from mnc.model import ALL_DATABASES

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_UNIT_FACTOR = 1024
_MINUTE_S = 60
_HOUR_S = 3600
_DAY_S = 86400

_MAX_NAMES = 10
"""How many names `format_names` lists before it summarizes the rest."""


def format_bytes(size: int) -> str:
    """Format a size in bytes with a binary unit, such as `1.5 MiB`."""
    value = float(size)
    for unit in _UNITS[:-1]:
        if value < _UNIT_FACTOR:
            return f"{value:.4g} {unit}"
        value /= _UNIT_FACTOR
    return f"{value:.4g} {_UNITS[-1]}"


def format_duration(seconds: float) -> str:
    """Format a duration in one unit, from milliseconds to days, such as `2 min` or `2.5 h`."""
    if round(seconds, 3) < 1:
        return f"{seconds * 1000:.3g} ms"
    if seconds < 2 * _MINUTE_S:
        return f"{seconds:.3g} s"
    if seconds < 2 * _HOUR_S:
        return f"{seconds / _MINUTE_S:.0f} min"
    if seconds < 2 * _DAY_S:
        return f"{round(seconds / _HOUR_S, 1):g} h"
    return f"{round(seconds / _DAY_S, 1):g} days"


def format_version(version: tuple[int, ...]) -> str:
    """Format a version with dots."""
    return ".".join(map(str, version))


def format_names(names: Sequence[str]) -> str:
    """Join names with commas. After `_MAX_NAMES` names, the list ends with "and N more"."""
    if len(names) <= _MAX_NAMES:
        return ", ".join(names)
    return f"{', '.join(names[:_MAX_NAMES])} and {len(names) - _MAX_NAMES:,} more"


def format_databases(databases: Sequence[str]) -> str:
    """Format a list of databases, which may contain ALL_DATABASES."""
    names = [name for name in databases if name != ALL_DATABASES]
    parts = [f"database{'s' if len(names) > 1 else ''} {format_names(names)}"] if names else []
    if ALL_DATABASES in databases:
        parts.append("the whole deployment")
    return " and ".join(parts)
