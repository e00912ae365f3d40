"""A rejected event becomes a dead letter or an object store reference, or stops its lane."""

import json
import random

import pytest
from tests.fakes.faults import Script
from tests.fakes.nats import FakeNats
from tests.fakes.nats_session import BAD_EVENT, DENIED, LOST_ACK, NEVER_STORED, NO_LEADER, Rejected
from tests.fakes.observer import RecordingObserver
from tests.fakes.payloads import FakePayloadStore
from tests.fakes.values import event, events
from tests.fakes.virtual_time import virtual_time
from tests.support.publishers import publisher_of

from mnc.encode.dead_letter import CAUSE_HEADER, ERROR_HEADER, SUBJECT_HEADER
from mnc.encode.headers import decode_headers
from mnc.encode.payload_reference import PAYLOAD_HEADER, read_reference
from mnc.errors import NatsRefusedError, NatsUnavailableError, PayloadTooLargeError
from mnc.lane.rejected_events import Substitutes

_DEAD_LETTERS = "cs_deadletter.users"
_LARGE = b"." * 2_000_000


class _Bench:
    """A stream, an object store, and a publisher with policies for oversized and poison events."""

    def __init__(self, *, oversize="objectstore", poison="deadletter"):
        self.nats = FakeNats()
        self.stream, self._driver = self.nats.stream, self.nats.driver()
        self.store = FakePayloadStore()
        self.observer = RecordingObserver()
        self.substitutes = Substitutes(
            oversize=oversize, poison=poison, dead_letters=_DEAD_LETTERS, payloads=self.store
        )
        self.publisher = publisher_of(
            self._driver, substitutes=self.substitutes, observer=self.observer
        )

    async def publish(self, *published):
        """Create the stream and publish the events."""
        await self._driver.ensure()
        await self.publisher.publish(published)


def _numbers(stored):
    return [each.message_id for each in stored]


def _refuse(bench, *numbers):
    """Make the stream reject only these events."""
    refused = {event(number).subject for number in numbers}
    bench.nats.rejects = lambda each: each.subject in refused


@pytest.mark.parametrize("seed", range(10))
@virtual_time
async def test_events_that_jetstream_rejects_become_dead_letters(seed):
    """Each dead letter keeps its event's payload and order, and has the error in its headers.

    The other events are published normally.
    """
    rng = random.Random(seed)
    poison = set(rng.sample(range(1, 101), rng.randrange(1, 8)))
    bench = _Bench()
    _refuse(bench, *poison)
    await bench.publish(*events(1, 100))
    stored = list(bench.stream.events)
    assert _numbers(stored) == _numbers(events(1, 100))
    for number, each in enumerate(stored, start=1):
        if number in poison:
            assert each.subject == _DEAD_LETTERS
            assert each.payload == event(number).payload
            assert decode_headers(each.headers) == {
                CAUSE_HEADER: "sink_refused",
                ERROR_HEADER: f"stream cs: {BAD_EVENT.description} (code {BAD_EVENT.code})",
                SUBJECT_HEADER: event(number).subject,
            }
        else:
            assert each == event(number)
    assert bench.publisher.reached == bench.stream.progress("users")


@virtual_time
async def test_the_error_is_raised_if_the_stream_also_rejects_the_dead_letter():
    """If the stream rejects every message, the events aren't at fault, and nothing is stored."""
    bench = _Bench()
    bench.nats.rejects = lambda _: True
    with pytest.raises(NatsRefusedError) as raised:
        await bench.publish(*events(1, 100))
    assert raised.value.code
    assert bench.stream.events == []


@virtual_time
async def test_an_unknown_jetstream_error_does_not_create_a_dead_letter():
    """The event may not be at fault, so the publisher stores the earlier events and then raises."""
    bench = _Bench()
    _refuse(bench, 3)
    bench.nats.rejection = Rejected(10999, "for whatever reason")
    with pytest.raises(NatsRefusedError, match="for whatever reason"):
        await bench.publish(*events(1, 9))
    assert bench.stream.events == events(1, 2)


@virtual_time
async def test_a_missing_publish_permission_does_not_create_a_dead_letter():
    """The permission error is raised after the first attempt, and nothing is stored."""
    bench = _Bench()
    bench.nats.publish_faults = Script(DENIED)
    with pytest.raises(NatsRefusedError, match="NATS denies publishing"):
        await bench.publish(*events(1, 4))
    assert len(bench.nats.batches) == 1
    assert bench.stream.events == []


@virtual_time
async def test_the_error_for_a_rejected_event_names_the_poison_setting():
    """With PUBLISH_ON_POISON=stop, publishing stops after the preceding events are stored."""
    bench = _Bench(poison="stop")
    _refuse(bench, 3)
    with pytest.raises(NatsRefusedError, match="PUBLISH_ON_POISON") as raised:
        await bench.publish(*events(1, 9))
    assert raised.value.code
    assert bench.stream.events == events(1, 2)


@virtual_time
async def test_a_dead_letter_is_reported_even_if_its_acknowledgement_is_lost():
    """Telemetry receives the dead letter that was stored, not the original event."""
    bench = _Bench()
    _refuse(bench, 1)
    bench.nats.publish_faults = Script(*[None] * 2, LOST_ACK)
    await bench.publish(*events(1, 3))
    (dead_letter,) = bench.observer.recoveries
    assert dead_letter.dead_letter is not None
    stored, *others = bench.stream.events
    assert (stored.subject, stored.headers) == (dead_letter.subject, dead_letter.headers)
    assert others == events(2, 3)


@virtual_time
async def test_an_oversized_payload_is_moved_to_the_object_store():
    """The message keeps its subject, id and order, and carries a reference to the stored object."""
    bench = _Bench()
    large = event(3, payload=_LARGE)
    await bench.publish(*events(1, 2), large, *events(4, 5))
    stored = bench.stream.events
    assert [*stored[:2], *stored[3:]] == [*events(1, 2), *events(4, 5)]
    message = stored[2]
    assert (message.subject, message.message_id) == (large.subject, large.message_id)
    assert decode_headers(message.headers) == {PAYLOAD_HEADER: "object-store"}
    assert json.loads(message.payload)["n"] == 3
    reference = read_reference(decode_headers(message.headers), message.payload)
    assert bench.store.payloads == {reference.object: _LARGE}
    assert reference.bytes == len(_LARGE)


@pytest.mark.parametrize("fault", [NEVER_STORED, LOST_ACK, NO_LEADER])
@virtual_time
async def test_an_object_store_reference_is_published_once_despite_nats_faults(fault):
    """The message that stands in for an oversized event is retried like any other event."""
    bench = _Bench()
    bench.nats.publish_faults = Script(fault)
    await bench.publish(event(1, payload=_LARGE), event(2))
    assert _numbers(list(bench.stream.events)) == _numbers(events(1, 2))
    assert bench.publisher.reached == bench.stream.progress("users")


@virtual_time
async def test_an_upload_to_an_unavailable_object_store_is_retried():
    """Each failed attempt is reported, and the oversized event is published in the end."""
    bench = _Bench()
    bench.store.faults = Script(*[NatsUnavailableError("no leader")] * 3)
    await bench.publish(event(1, payload=_LARGE))
    assert len(bench.stream.events) == len(bench.store.payloads) == 1
    assert [type(error) for error in bench.observer.retries] == [NatsUnavailableError] * 3


@virtual_time
async def test_a_denied_object_store_upload_stops_the_publisher():
    """An operator has to grant the permission, so the event doesn't become a dead letter."""
    bench = _Bench()
    bench.store.faults = Script(NatsRefusedError("NATS denies publishing"))
    with pytest.raises(NatsRefusedError):
        await bench.publish(event(1, payload=_LARGE))
    assert bench.stream.events == []


@virtual_time
async def test_an_oversized_event_can_become_a_dead_letter():
    """With NATS_OVERSIZE=deadletter, a summary of the event is stored and publishing continues."""
    bench = _Bench(oversize="deadletter")
    await bench.publish(event(1, payload=_LARGE), event(2))
    letter, other = bench.stream.events
    assert letter.subject == _DEAD_LETTERS
    assert letter.payload == event(1, payload=_LARGE).short_payload
    assert decode_headers(letter.headers)[CAUSE_HEADER] == "payload_too_large"
    assert other == event(2)


@virtual_time
async def test_the_error_for_an_oversized_event_names_the_oversize_setting():
    """With NATS_OVERSIZE=stop, the publisher raises the error and stores nothing."""
    bench = _Bench(oversize="stop")
    with pytest.raises(PayloadTooLargeError, match="NATS_OVERSIZE"):
        await bench.publish(event(1, payload=_LARGE))
    assert bench.stream.events == []


@virtual_time
async def test_the_dead_letter_of_an_oversized_event_keeps_its_object_store_reference():
    """If JetStream also rejects the reference message, the full payload can still be retrieved."""
    bench = _Bench()
    _refuse(bench, 1)
    await bench.publish(event(1, payload=_LARGE), event(2))
    letter, _ = bench.stream.events
    assert letter.subject == _DEAD_LETTERS
    reference = read_reference(decode_headers(letter.headers), letter.payload)
    assert bench.store.payloads[reference.object] == _LARGE


@pytest.mark.parametrize("oversize", ["deadletter", "stop", "objectstore"])
@virtual_time
async def test_a_small_event_that_nats_rejects_as_too_large_stops_publishing(oversize):
    """If NATS rejects even a small event as too large, the error is raised under every policy.

    NATS_OVERSIZE can replace an event with a dead letter or an object store reference, but mnc
    prepares such a replacement only for large events.
    """
    with pytest.raises(PayloadTooLargeError):
        await _Bench(oversize=oversize).substitutes.substitute(
            event(1), PayloadTooLargeError("over max_msg_size")
        )
