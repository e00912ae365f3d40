"""The vectors for followers of some documents: their filters for drops, and what they skip."""

from collections.abc import Iterator, Mapping
from typing import Final

_TENANTS: Final = "cs.*.orders.*.*"
_OF_TENANTS: Final = ("cs.k:null.orders.>", "cs.k=3Anull.orders.>")
_DEFAULT: Final = "cs.users.*.*"

_CASES: Final[tuple[tuple[str, str, bool, tuple[str, ...]], ...]] = (
    (_TENANTS, "cs.acme.orders.>", False, _OF_TENANTS),
    (_TENANTS, "cs.acme.>", False, _OF_TENANTS),
    (_TENANTS, "cs.acme.orders.insert.*", True, _OF_TENANTS),
    (_TENANTS, "cs.update.orders.>", True, _OF_TENANTS),
    (_TENANTS, "cs.k:null.orders.>", True, ()),
    (_TENANTS, "cs.*.orders.>", True, ()),
    (_TENANTS, "cs.acme.users.>", True, ()),
    (_DEFAULT, "cs.users.*.42", False, ("cs.users.*.k:null", "cs.users.*.k=3Anull")),
    (_DEFAULT, "cs.users.insert.*", False, ()),
    (_DEFAULT, "cs.users.3.*.*", True, ()),
    (_DEFAULT, "cs.users.>", True, ()),
    (_DEFAULT, ">", True, ()),
    (
        "cs.v2.users.*.*",
        "cs.v2.users.eu.3",
        False,
        ("cs.v2.users.k:null.k:null", "cs.v2.users.k=3Anull.k:null", "cs.v2.users.k:null.k=3Anull"),
    ),
)
"""The marker's filter, the follower's, whether it has asked for drops, and the further filters."""

_DELETE: Final = "cs.k:moved.orders.delete.1"
_OF_TEAMS: Final = "cs.acme.k:moved.orders.update.1"

_VIEWS: Final = (
    (_DELETE, ">", True),
    (_DELETE, _TENANTS, True),
    (_DELETE, "cs.*.orders.delete.*", True),
    (_DELETE, "cs.*.orders.*.1", True),
    (_DELETE, "cs.acme.>", False),
    (_DELETE, "cs.k:null.orders.>", False),
    (_OF_TEAMS, "cs.acme.>", True),
    (_OF_TEAMS, "cs.acme.sales.>", False),
    (_OF_TEAMS, "cs.*.sales.>", False),
    (None, ">", False),
)
"""A message's `Mnc-Skip-If`, the reader's filter, and whether the reader skips the message."""


def views() -> Iterator[Mapping[str, object]]:
    """Yield the headers of a tenant's view of a write, with a filter that matches the view."""
    for skip_if, subject, is_redundant in _VIEWS:
        headers = {"Mnc-Skip-If": skip_if} if skip_if else {}
        yield {"headers": headers, "subject": subject, "isRedundant": is_redundant}


def records() -> Iterator[Mapping[str, object]]:
    """Yield each follower's filter with the further filters that it needs."""
    for events, subject, is_subset, filters in _CASES:
        yield {"events": events, "subject": subject, "isSubset": is_subset, "filters": filters}
