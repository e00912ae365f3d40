"""Each event links to the previous one that a consumer of its collection receives."""

import pytest
from tests.fakes.values import event

from mnc.encode import links
from mnc.errors import NatsRefusedError


def _events(kinds):
    """Return an event for each `e`, and a dead letter for each `d`."""
    errors = {"e": None, "d": NatsRefusedError("refused")}
    return [event(n).replace(dead_letter=errors[kind]) for n, kind in enumerate(kinds, 1)]


@pytest.mark.parametrize(
    ("kinds", "previous", "of_events", "of_marker"),
    [
        ("eee", 7, [7, -1, -1], -1),
        ("ee", None, [None, -1], -1),
        ("e", 0, [0], -1),
        ("eddeed", 7, [7, None, None, -3, -1, None], -2),
        ("de", 7, [None, 7], -1),
        ("dd", 7, [None, None], 7),
    ],
)
def test_the_previous_event_header_skips_dead_letters(kinds, previous, of_events, of_marker):
    """Each event's `Mnc-Previous` header points to the collection's previous event in the stream.

    Consumers use the header to detect lost events. They don't receive dead letters, so a header
    that pointed to one would look like a loss.
    """
    lines = ["" if link is None else f"Mnc-Previous: {link}\r\n" for link in of_events]
    assert links.headers_of(_events(kinds), previous, "") == lines
    assert links.after(_events(kinds), previous) == of_marker


@pytest.mark.parametrize(
    ("events", "scope"),
    [
        ("cs.users.*.all", ""),
        ("cs.*.users.*", "cs.*.users.*"),
        ("cs.shop.users.*.*", "cs.shop.users.*.*"),
        ("cs.users", "cs.users"),
    ],
)
def test_the_previous_event_header_includes_a_subject_filter_for_custom_subject_layouts(
    events, scope
):
    """Each event's `Mnc-Previous` header points to the collection's previous event, to reveal gaps.

    With custom subjects, the header also has a filter for all of the collection's events, such as
    `cs.*.users.*`, so a consumer can check whether it subscribes to all of them. The filter is
    omitted for the usual layout, `cs.<collection>.>`.
    """
    assert links.scope_of(events, "users") == scope
