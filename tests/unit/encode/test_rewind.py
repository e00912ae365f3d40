"""A rewind publishes a change again with a new position, a new message id and its progress."""

from tests.fakes.values import event, events, token

from mnc.encode.progress_header import with_progress
from mnc.encode.rewind import rewound
from mnc.json_text import to_json
from mnc.model import Rewind, Snapshot
from mnc.position.format import write_backfill

_REWIND = Rewind(since=token(4), replayed=token(1), events=7, request=3)


def _header(backfill):
    return f"Mnc-Rewind: {to_json(write_backfill(backfill, with_query=False)).decode()}\r\n"


def test_replayed_events_get_a_new_token_a_new_message_id_and_a_progress_header():
    """Events after the end of the rewind are left out."""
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
    """The snapshot must begin after the rewind's position, not at the old event."""
    rename = with_progress(event(2).replace(headers="a: b\r\n"), Snapshot(token(2)))
    (message,) = rewound([rename], _REWIND)
    assert message.backfill == Snapshot(_REWIND.end)
    assert message.headers == "a: b\r\n" + _header(message.backfill)
