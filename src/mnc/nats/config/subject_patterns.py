"""Compare and combine NATS subjects that may have the wildcards `*` and `>`. Pure."""

from collections.abc import Iterable, Sequence
from itertools import combinations, zip_longest


def covers(pattern: str, subject: str) -> bool:
    """Return whether `pattern` matches all that `subject` matches. Both may have wildcards."""
    return common(pattern, subject) == subject


def overlap(one: str, other: str) -> bool:
    """Return whether some subject matches both patterns."""
    return common(one, other) is not None


def common(one: str, other: str) -> str | None:
    """Return the pattern for the subjects that match both patterns, or None if there are none."""
    lefts, rights = one.split("."), other.split(".")
    found: list[str] = []
    for index, (left, right) in enumerate(zip_longest(lefts, rights)):
        if left is None or right is None:
            return None
        if ">" in {left, right}:
            return ".".join(found + (rights if left == ">" else lefts)[index:])
        if left != right and "*" not in {left, right}:
            return None
        found.append(right if left == "*" else left)
    return ".".join(found)


def disjoint(filters: Iterable[str]) -> Sequence[str]:
    """Return filters that match at least the same subjects, but don't overlap.

    nats-server rejects a consumer with overlapping filters.
    """
    found = {*filters}
    while pairs := [pair for pair in combinations(sorted(found), 2) if overlap(*pair)]:
        found = found.difference(pairs[0]) | {_union(*pairs[0])}
    return sorted(found)


def _union(one: str, other: str) -> str:
    """Return one filter that matches everything that two overlapping filters match."""
    found: list[str] = []
    for left, right in zip(one.split("."), other.split("."), strict=False):
        if ">" in {left, right}:
            return ".".join([*found, ">"])
        found.append(left if left == right else "*")
    return ".".join(found)
