"""`mnc migrate` decides where each collection resumes after the previous connector."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import token

from mnc.commands.migration.decision import Decision, KnownPositions, candidates, decide
from mnc.errors import PositionLostError
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens

_numbers = st.none() | st.integers(1, 6)


def known(*, newest=None, published=None, event=None, own=None, unreadable=0):
    """Return a collection's known positions, each given as the number of an event."""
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
        # The stream has no event of the collection, so the stored token applies.
        (known(newest=3), 0, 3),
        # An event was published, but its token wasn't stored.
        (known(newest=3, event=4), 0, 4),
        # The token belongs to an unpublished event, or to another collection.
        (known(newest=3, event=1), 0, 1),
        # The collection was idle for longer than the oplog window.
        (known(newest=3, event=1), 2, 3),
        # The old connector's own stream may have an event whose token wasn't stored.
        (known(newest=3, published=4), 0, 4),
        (known(newest=3, published=2), 0, 3),
        # mnc started after an event that has since left the oplog.
        (known(newest=3, event=1, own=1), 2, 3),
    ],
)
def test_a_migrated_collection_resumes_after_its_last_published_event(found, oldest, start):
    """`mnc migrate` takes over from a previous connector without skipping or repeating an event.

    That connector's saved resume token may be behind or ahead of what it really published, so the
    collection resumes after its last event in the stream. If the stream has no such event, or the
    event has left the oplog, mnc falls back to the newest resume token that the previous connector
    is known to have reached.
    """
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
        # mnc was started at "now" before the migration, so events 4 and 5 were never published.
        (known(newest=3, own=6), "mnc watches the collection already"),
    ],
)
def test_a_migration_that_could_lose_events_is_rejected(found, words):
    """`mnc migrate` chooses where mnc starts when it takes over from a previous connector.

    If that connector's resume tokens are missing, unreadable or older than the oplog, for example,
    the command reports the reason and a remedy instead of guessing.
    """
    decision = decided(found, oldest=5 if words == "gone" else 0)
    assert decision.word == "refuse"
    assert words in decision.found
    assert decision.remedy


def test_migration_is_rejected_if_the_existing_position_is_in_the_future():
    """`mnc migrate` finds that mnc already has a position later than MongoDB's current time.

    Such a position must come from another MongoDB deployment, so the user is advised to check
    MONGO_URI.
    """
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
def test_migration_keeps_an_existing_position_that_loses_no_events(found):
    """`mnc migrate` chooses where mnc starts when it takes over from a previous connector.

    If mnc already has a position that skips no unpublished event, that position is kept. Running
    the command a second time therefore changes nothing.
    """
    assert decided(found).word == "keep"


@given(newest=_numbers, published=_numbers, event=_numbers, own=_numbers, oldest=st.integers(0, 7))
def test_migration_starts_within_the_oplog_and_repeats_nothing(
    newest, published, event, own, oldest
):
    """`mnc migrate` chooses where mnc starts when it takes over from a previous connector.

    For random combinations of stored resume tokens, the chosen position is still in the oplog, and
    is never before the last event in the stream.
    """
    found = known(newest=newest, published=published, event=event, own=own)
    decision = decided(found, oldest=oldest)
    if decision.token is not None:
        assert decision.token >= token(oldest)
        assert event is None or decision.token >= token(event)


def test_migration_messages_show_timestamps_instead_of_resume_tokens():
    """Resume tokens contain document keys, which must not be printed."""
    for found in (known(newest=3), known(newest=3, event=4), known(newest=3, own=5)):
        decision = decided(found)
        assert token(1).data[:16] not in decision.found
        assert "2023-11-14 22:13:20 UTC" in decision.found
