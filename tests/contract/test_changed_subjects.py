"""Publishing resumes correctly after the subject template of a stream has changed."""

from dataclasses import replace
from itertools import count, islice

import pytest
from tests.contract.batches import batch_of, mark_of, marker_of, reached_at
from tests.fakes.values import token

from mnc.errors import NatsRefusedError
from mnc.nats.markers.position_markers import last_positions
from mnc.support.json_text import from_json, to_json

_COMMON = "{stream}.{collection}.{operation}.{id}"
_BY_TENANT = "{stream}.{field:tenant}.{collection}.{id}"
_BY_OPERATION = "{stream}.{operation}.{id}.{collection}"


def _events_of(harness, *numbers, tenant, collection="users"):
    """Return a batch whose subjects are those of `_BY_TENANT`."""
    batch = batch_of(harness, *numbers, collection=collection)
    events = [
        event.replace(
            subject=f"{harness.name}.{tenant}.{collection}.{number}",
            payload=to_json({**from_json(event.payload), "ns": {"db": "shop", "coll": collection}}),
        )
        for number, event in zip(numbers, batch.events, strict=True)
    ]
    return replace(batch, events=events)


async def _store_without_marker(port, batch):
    """Store events without their marker, as an interrupted chain does."""
    for event in batch.events:
        answer = await port._api.store(event.subject, event.payload, {"Nats-Msg-Id": event.subject})
        assert "error" not in answer


@pytest.mark.parametrize("later", [_COMMON, _BY_TENANT, _BY_OPERATION])
async def test_an_event_after_the_marker_is_found_even_if_the_subject_template_changed(
    jetstream, connect, later
):
    """The position includes an event that a partly stored batch left after the last marker.

    The marker records the subjects that were in use, so the event is found even after NATS_SUBJECT
    has changed. A missed event would be published twice.
    """
    port = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await port.ensure()
    fence = await port.publish(_events_of(jetstream, 1, 2, tenant="acme"))
    await _store_without_marker(port, _events_of(jetstream, 3, tenant="acme"))
    other = await connect(jetstream.url, jetstream.name, template=later)
    await other.ensure()
    assert (await other.read_position("users")).progress == reached_at(3, fence)


@pytest.mark.parametrize(
    "later",
    [
        pytest.param("{stream}.v2.{collection}.{operation}.{id}", id="filter"),
        pytest.param("{stream}.{collection}.{id}.{operation}", id="order"),
        pytest.param("{stream}.{collection}.all", id="no wildcards"),
    ],
)
async def test_a_marker_from_another_subject_template_is_reported_as_outdated_until_replaced(
    jetstream, connect, later
):
    """After NATS_SUBJECT changes, the old marker is flagged so that the lane writes a new one.

    Consumers configure themselves from the marker, which describes the subjects of the events.
    """
    await jetstream.port.ensure()
    fence = await jetstream.port.publish(batch_of(jetstream, 1))
    for template in (later, _COMMON):
        port = await connect(jetstream.url, jetstream.name, template=template)
        await port.ensure()
        assert (await port.read_position("users")).has_outdated_settings
        fence = await port.publish(mark_of(reached_at(1, fence)))
        assert not (await port.read_position("users")).has_outdated_settings


async def test_another_collections_event_on_a_matching_subject_does_not_move_the_position(
    jetstream, connect
):
    """After NATS_SUBJECT changes, one collection's new subjects may match another's old ones.

    Here, `cs.users.orders.…` is an event of the collection `orders` for a tenant named `users`. If
    mnc took it for the last event of the collection `users`, that collection would skip events.
    """
    await jetstream.port.ensure()
    fence = await jetstream.port.publish(batch_of(jetstream, 1))
    port = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await port.ensure()
    await port.publish(_events_of(jetstream, 5, tenant="users", collection="orders"))
    assert (await port.read_position("users")).progress == reached_at(1, fence)


async def _store_others(port, harness, numbers):
    """Store events of `orders` that match the default filter of `users`."""
    for number in numbers:
        other = _events_of(harness, number, tenant="users", collection="orders")
        await _store_without_marker(port, other)


@pytest.mark.parametrize(("before", "after"), [(0, 1), (0, 300), (300, 20)])
async def test_events_of_another_collection_do_not_hide_an_interrupted_batch(
    jetstream, connect, before, after
):
    """On startup, mnc searches by subject for events that were stored without their marker.

    After NATS_SUBJECT changes, another collection's events may match the same subjects. The search
    must look past those, or the partly stored batch would be published twice.
    """
    old = jetstream.port
    await old.ensure()
    fence = await old.publish(batch_of(jetstream, 1))
    new = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await new.ensure()
    await old._api.store(f"{jetstream.name}.users.of.others", b"hello", {})
    # In a rolling restart, the old instance still publishes.
    await _store_others(new, jetstream, range(10, 10 + before))
    await _store_without_marker(old, batch_of(jetstream, 2, 3, 4, 5))
    await _store_others(new, jetstream, range(500, 500 + after))
    assert (await new.read_position("users")).progress == reached_at(5, fence)


async def test_a_partly_stored_batch_is_found_even_if_the_marker_was_rewritten_after_it(
    jetstream, connect
):
    """Stored events count towards the position even if a later marker has an older position.

    After a failed batch, mnc rewrites the old marker before it checks which events were stored. The
    events must still be found after NATS_SUBJECT has changed, or they would be published twice.
    """
    old = jetstream.port
    await old.ensure()
    fence = await old.publish(batch_of(jetstream, 1))
    await _store_without_marker(old, batch_of(jetstream, 2, 3))
    fence = await old.publish(mark_of(reached_at(1, fence)))
    new = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await new.ensure()
    await _store_others(new, jetstream, [10])
    assert (await new.read_position("users")).progress == reached_at(3, fence)


@pytest.mark.parametrize(
    "messages",
    [
        pytest.param(("marker", "batch", 1), id="after the marker"),
        pytest.param(("marker", "batch", 300), id="after the marker, long ago"),
        pytest.param(("batch", "marker", 1), id="before the marker"),
        pytest.param(("batch", 300, "marker", 1), id="long before the marker"),
        pytest.param((300, "batch", 20, "marker", 300), id="in a rolling restart"),
    ],
)
async def test_a_partly_stored_batch_is_found_before_or_after_a_marker_of_an_old_release(
    jetstream, connect, messages
):
    """After an upgrade, mnc resumes after the events that an old version stored without a marker.

    An interrupted batch leaves such events, and mnc would publish them twice if it missed them. The
    markers of version a24e598 don't say where to search. The events may even precede the last
    marker, because that version wrote its previous marker again after a failed batch.

    `messages` lists what is stored, in order: the old version's marker, the interrupted batch, and
    numbers of events of another collection.
    """
    old = jetstream.port
    await old.ensure()
    await old.publish(batch_of(jetstream, 1))
    new = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await new.ensure()
    time = {"t": 1_700_000_000, "i": 1}
    payload = to_json({"token": token(1).data, "epoch": 0, "clusterTime": time})
    headers = {"Nats-Rollup": "sub", "Nats-TTL": "never"}
    numbers = count(10)
    for message in messages:
        if message == "marker":
            fence = (await old._api.store(marker_of(jetstream), payload, headers))["seq"]
        elif message == "batch":
            await _store_without_marker(old, batch_of(jetstream, 2, 3, 4, 5))
        else:
            await _store_others(new, jetstream, islice(numbers, message))
    assert (await new.read_position("users")).progress == reached_at(5, fence)


async def test_another_collections_drop_database_event_does_not_move_the_position(
    jetstream, connect
):
    """Every collection publishes its own `dropDatabase` event, all with the same resume token.

    A collection that mistook another's event for its own would never publish its own.
    """
    port = await connect(jetstream.url, jetstream.name, template=_BY_TENANT)
    await port.ensure()
    fence = await port.publish(_events_of(jetstream, 1, tenant="acme"))
    dropped = _events_of(jetstream, 5, tenant="users", collection="orders")
    payload = {**from_json(dropped.events[0].payload), "ns": {"db": "shop"}}
    event = dropped.events[0].replace(
        payload=to_json(payload), message_id=f"{dropped.events[0].token.data}:orders"
    )
    await port.publish(replace(dropped, events=[event]))
    other = await connect(jetstream.url, jetstream.name)
    await other.ensure()
    assert (await other.read_position("users")).progress == reached_at(1, fence)


async def test_a_template_with_a_field_before_the_collection_is_rejected_without_atomic_batches(
    unready, connect
):
    """Without atomic batches, a NATS_SUBJECT such as `cs.<tenant>.<collection>.…` is an error.

    Such a stream has no markers, so mnc resumes from each collection's last event, which it must be
    able to find by subject.
    """
    port = await connect(unready.port_url, unready.name, template=_BY_TENANT)
    with pytest.raises(NatsRefusedError, match=r"without atomic batches, NATS_SUBJECT must"):
        await port.ensure()


async def test_a_marker_records_the_subject_filters_of_earlier_templates(jetstream, connect):
    """`mnc verify` needs the filters to find documents last published under an old template."""
    await jetstream.port.ensure()
    fence = await jetstream.port.publish(batch_of(jetstream, 1))
    for template in (_BY_TENANT, _BY_OPERATION):
        port = await connect(jetstream.url, jetstream.name, template=template)
        await port.ensure()
        await port.read_position("users")
        fence = await port.publish(replace(batch_of(jetstream, 1, fence=fence), events=()))
    found = await last_positions(port._api, port._subjects, "users")
    assert found.earlier == [f"{jetstream.name}.*.users.*", f"{jetstream.name}.users.*.*"]
