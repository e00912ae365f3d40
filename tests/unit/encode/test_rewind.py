"""A rewind publishes a change again with a new position, a new message id and its progress."""

from tests.fakes.values import event, events, token

from mnc.encode.progress_header import with_progress
from mnc.encode.rewind import rewound
from mnc.model import Rewind, Snapshot
from mnc.position.format import write_backfill
from mnc.support.json_text import to_json

_REWIND = Rewind(since=token(4), replayed=token(1), events=7, request=3)


def _header(backfill):
    return f"Mnc-Rewind: {to_json(write_backfill(backfill, with_query=False)).decode()}\r\n"


def test_replayed_events_get_a_new_token_a_new_message_id_and_a_progress_header():
    """`mnc rewind` publishes old changes again, and they must not be discarded as duplicates.

    Each gets a synthetic resume token, a new id, and an `Mnc-Rewind` header that records how far
    the replay has got. Here the collection had reached event 4 when the rewind began, so of events
    2 to 6, only 2 to 4 are replayed.
    """
    steps = [_REWIND._replace(replayed=token(number), events=6 + number) for number in (2, 3, 4)]
    assert rewound(events(2, 6), _REWIND) == [
        change.replace(
            token=step.token,
            message_id=f"{change.message_id}:{step.token.data}",
            headers=_header(step),
            backfill=step,
        )
        for change, step in zip(events(2, 4), steps, strict=True)
    ]


def test_a_replayed_event_that_triggers_a_snapshot_ends_the_rewind():
    """If `mnc rewind` replays a rename that starts a snapshot, the snapshot replaces the rewind.

    A rename can start a snapshot because MongoDB emits no events for the renamed documents. Here a
    rewind of the events up to 4 replays such a rename, event 2. The snapshot must take the position
    at which the rewind would have ended. With the position of event 2, a restart would publish
    events 3 and 4 again.
    """
    rename = with_progress(event(2).replace(headers="a: b\r\n"), Snapshot(token(2)))
    (message,) = rewound([rename], _REWIND)
    assert message.backfill == Snapshot(_REWIND.end)
    assert message.headers == "a: b\r\n" + _header(message.backfill)
