"""Compare dotted paths, such as `address.city`. The empty path stands for the whole. Pure."""


def is_within(path: str, other: str) -> bool:
    """Return whether `path` is `other`, or leads to a field below it."""
    return not other or f"{path}.".startswith(f"{other}.")


def overlap(first: str, second: str) -> bool:
    """Return whether either path is within the other."""
    return is_within(first, second) or is_within(second, first)
