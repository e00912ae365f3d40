"""Decide where a collection continues after an earlier connector."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import token

from mnc.errors import PositionLostError
from mnc.migration.decision import Decision, KnownPositions, candidates, decide
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens

_numbers = st.none() | st.integers(1, 6)


def known(*, newest=None, published=None, event=None, own=None, unreadable=0):
    """Return where a collection stands, in the numbers of events."""
    return KnownPositions(
        collection="users",
        earlier=EarlierTokens(
            place="test.tokens",
            documents=7,
            unreadable=unreadable,
            newest=None if newest is None else token(newest),
        ),
        published=None if published is None else token(published),
        event=None if event is None else token(event),
        own=None if own is None else token(own),
    )


def decided(found, *, oldest=0):
    """Decide with an oplog that reaches back to event `oldest`."""
    lost = {
        position: PositionLostError("gone")
        for position in candidates([found])
        if position < token(oldest)
    }
    return decide(found, lost)


@pytest.mark.parametrize(
    ("found", "oldest", "start"),
    [
        # Nothing of it in the stream: the token counts.
        (known(newest=3), 0, 3),
        # It was published without its token.
        (known(newest=3, event=4), 0, 4),
        # The token was stored for what was never published, or is another collection's.
        (known(newest=3, event=1), 0, 1),
        # It was quiet for longer than the oplog lasts.
        (known(newest=3, event=1), 2, 3),
        # In a stream of its own, an event may stand that has no token.
        (known(newest=3, published=4), 0, 4),
        (known(newest=3, published=2), 0, 3),
        # mnc has begun after an event that the oplog has lost since.
        (known(newest=3, event=1, own=1), 2, 3),
    ],
)
def test_a_collection_continues_after_its_last_published_event(found, oldest, start):
    """The newest token counts if the stream doesn't have this event."""
    decision = decided(found, oldest=oldest)
    assert decision.token == token(start)


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (known(newest=3, unreadable=2), "2 of the 7 documents in test.tokens"),
        (known(), "no resume token in test.tokens"),
        (known(event=4), "no resume token in test.tokens"),
        # The oplog reaches back to event 5.
        (known(newest=3), "gone"),
        (known(newest=3, event=1), "gone"),
        (known(newest=3, event=4, own=4), "gone"),
        # mnc was started at "now" before the take-over: 4 and 5 are nowhere.
        (known(newest=3, own=6), "mnc watches it already"),
    ],
)
def test_a_decision_that_would_lose_events_is_refused(found, words):
    """A person has to decide, and gets a remedy."""
    decision = decided(found, oldest=5 if words == "gone" else 0)
    assert decision.word == "refuse"
    assert words in decision.found
    assert decision.remedy


def test_a_position_in_the_future_is_not_moved_back():
    """It belongs to another MongoDB, as the stream may, too."""
    found = known(newest=3, own=6)
    future = PositionLostError("in the future", remedy="check MONGO_URI")
    assert decide(found, {token(6): future}) == Decision(
        "refuse", "in the future", "check MONGO_URI"
    )


@pytest.mark.parametrize(
    "found",
    [
        known(newest=3, own=3),
        known(newest=3, own=2),
        known(newest=3, event=4, own=4),
        known(newest=3, event=4, own=5),
        known(newest=3, event=1, own=1),
    ],
)
def test_an_equally_good_position_of_mnc_is_kept(found):
    """So a second run changes nothing."""
    assert decided(found).word == "keep"


@given(newest=_numbers, published=_numbers, event=_numbers, own=_numbers, oldest=st.integers(0, 7))
def test_migration_starts_within_the_oplog_and_repeats_nothing(
    newest, published, event, own, oldest
):
    """Whatever is found, a take-over begins within the oplog, and not before the last event."""
    found = known(newest=newest, published=published, event=event, own=own)
    decision = decided(found, oldest=oldest)
    if decision.token is not None:
        assert decision.token >= token(oldest)
        assert event is None or decision.token >= token(event)


def test_no_message_contains_a_token():
    """Tokens contain the keys of documents."""
    for found in (known(newest=3), known(newest=3, event=4), known(newest=3, own=5)):
        decision = decided(found)
        assert token(1).data[:16] not in decision.found
        assert "2023-11-14 22:13:20 UTC" in decision.found
