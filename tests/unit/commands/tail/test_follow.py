"""`mnc tail` survives a NATS outage, and reports each cause once."""

import trio
from tests.unit.commands.tail.messages import READ_SUBJECT, message

from mnc.commands.tail.follow import next_events
from mnc.errors import NatsError, NatsUnavailableError, StreamMissingError

_EVENT = message("cs.users.insert.1")
_DOWN = [NatsUnavailableError("down")]


class _Source:
    """Raises errors and returns events, one at each call."""

    def __init__(self, *answers):
        self._answers = iter(answers)

    async def next_batch(self):
        await trio.lowlevel.checkpoint()
        answer = next(self._answers)
        if isinstance(answer, NatsError):
            raise answer
        return [answer]


async def _notices(*answers, **options):
    """Follow a stream that yields these events and errors; return the notices to the user."""
    notices, source = [], _Source(*answers)

    async def notice(sentence):
        await trio.lowlevel.checkpoint()
        notices.append(sentence)

    for _ in range(answers.count(_EVENT)):
        await next_events(source, READ_SUBJECT, notice, **options)
    return notices


async def test_a_short_outage_is_not_reported(autojump_clock):
    """`mnc tail` prints no notice if NATS is back within two seconds."""
    assert await _notices(*_DOWN * 10, _EVENT) == []


async def test_a_long_outage_is_reported_once_for_each_reason(autojump_clock):
    """`mnc tail` prints why it is waiting, but doesn't repeat the notice on every retry."""
    missing = [StreamMissingError("no stream")]
    notices = await _notices(*_DOWN * 60, *missing * 60, _EVENT, *_DOWN * 60, _EVENT)
    assert notices == [
        "waiting: down",
        "waiting until the stream exists (no stream)",
        "waiting: down",
    ]


async def test_an_outage_is_reported_again_when_its_cause_becomes_known(autojump_clock):
    """`mnc tail` first prints only that it is waiting for NATS.

    When the underlying connection error becomes available seconds later, it prints a second notice
    with that error.
    """
    known_at = autojump_clock.current_time() + 3

    def last_error():
        return "no greeting" if autojump_clock.current_time() > known_at else None

    notices = await _notices(*_DOWN * 60, _EVENT, last_error=last_error)
    assert notices == ["waiting: down", "waiting: down: no greeting"]
