"""Renewal copies an idle collection's marker to the end of a real stream.

Superseded markers must neither take effect again nor accumulate. A marker is *far* if so much was
stored after it that removing it with a rollup is expensive.
"""

from dataclasses import replace
from functools import partial

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, marker_of, numbered, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.fakes.values import token
from tests.support.jetstream import last_of_subject, publish_message, read_messages

from mnc.encode.subject import StreamSubjects
from mnc.errors import FenceLostError, OutcomeUnknownError
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers import marker_placement
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.nats.read import distance_estimator
from mnc.nats.read.lookup import MessageLookup
from mnc.position.model import Marker, Position
from mnc.service.stream_upkeep import keep_renewing_markers, keep_renewing_retirement_markers
from mnc.support.json_text import from_json

pytestmark = [pytest.mark.usefixtures("deadline"), on_fake_server_too]

_NEAR_BYTES = 50_000
_S = 10**9


@pytest.fixture(autouse=True)
def small_distances(monkeypatch):
    """Make a marker count as far from the stream's end after kilobytes, whatever its age."""
    monkeypatch.setattr(distance_estimator, "_FILE_BYTES", _NEAR_BYTES)
    monkeypatch.setattr(distance_estimator, "_YOUNG_S", 0)


async def _grow(harness, size_bytes):
    """Let another publisher add to the stream."""
    for number in range(size_bytes // 10_000):
        subject = f"{harness.name}.orders.insert.{number}"
        await trio.to_thread.run_sync(publish_message, harness.url, subject, b"x" * 10_000)


async def _markers(harness, collection="users"):
    return [it for it in await harness.stored() if it.subject == marker_of(harness, collection)]


async def _last_marker(harness, collection="users"):
    """Unlike `_markers`, this can't miss a marker that is being renewed in the background."""
    subject = marker_of(harness, collection)
    return await trio.to_thread.run_sync(last_of_subject, harness.url, harness.name, subject)


async def _wait_for_marker_after(harness, seq, collection="users"):
    while (marker := await _last_marker(harness, collection)).stream_seq <= seq:  # noqa: ASYNC110
        await trio.sleep(0.1)
    return marker


async def _own(harness, port):
    """Store the events 1 and 2 as the collection's owner, and return the fence."""
    await port.ensure()
    await port.read_position("users")
    port.open("users").keep_marker()
    return await port.publish(batch_of(harness, 1, 2))


async def test_renewing_a_marker_keeps_the_fence_and_the_link_to_the_last_event(jetstream, connect):
    """After a marker is renewed, its owner can still publish with the fence that it had before.

    Renewal copies an idle collection's marker to the end of the stream. The next event's
    `Mnc-Previous` header must still point to the last event.
    """
    port = jetstream.port
    fence = await _own(jetstream, port)
    await _grow(jetstream, 3 * _NEAR_BYTES)
    await port.estimator.read(max_age_s=0)
    await port.renew_markers()
    (renewed,) = await _markers(jetstream)
    assert renewed.stream_seq > fence
    assert from_json(renewed.payload)["previous"] == fence - 1
    assert from_json(renewed.payload)["covers"] == renewed.stream_seq - 1
    other = await connect(jetstream.url, jetstream.name)
    assert numbered(await other.read_position("users")) == (2, fence)
    await port.publish(batch_of(jetstream, 3, fence=fence))
    *_, event, _ = await trio.to_thread.run_sync(read_messages, jetstream.url, jetstream.name)
    assert event.headers["Mnc-Previous"] == str(fence - 1)
    with pytest.raises(FenceLostError):
        await other.publish(batch_of(jetstream, 4, fence=fence))


async def test_an_idle_marker_is_renewed_repeatedly_in_a_stream_with_a_max_age(jetstream, nursery):
    """An idle collection's marker is rewritten regularly, so it never gets older than `max_age`.

    On startup, nats-server removes all messages older than `max_age`, whatever their TTL.
    """
    await jetstream.port.ensure()
    await jetstream.amend({"max_age": 4 * _S, "duplicate_window": _S})
    fence = await _own(jetstream, jetstream.port)
    nursery.start_soon(keep_renewing_markers, jetstream.port)
    first = await _wait_for_marker_after(jetstream, fence)
    second = await _wait_for_marker_after(jetstream, first.stream_seq)
    assert from_json(second.payload)["renews"] == fence


async def test_a_former_owner_does_not_renew_a_marker_that_its_successor_has_replaced(
    jetstream, connect, nursery
):
    """After a takeover, the old owner leaves the collection's marker alone.

    Renewal copies an idle collection's marker to the end of the stream. A second collection's
    marker is renewed meanwhile, which proves that renewal did run.
    """
    port = jetstream.port
    fence = await _own(jetstream, port)
    nursery.start_soon(keep_renewing_markers, port)
    port.open("movies").keep_marker()
    movies = await port.publish(batch_of(jetstream, 1, collection="movies"))
    successor = await connect(jetstream.url, jetstream.name)
    fence = await successor.publish(batch_of(jetstream, 3, fence=fence, epoch=2))
    await _grow(jetstream, 3 * _NEAR_BYTES)
    await port.estimator.read(max_age_s=0)
    await _wait_for_marker_after(jetstream, movies, "movies")
    assert (await _last_marker(jetstream)).stream_seq == fence


async def test_a_marker_renewal_that_arrives_after_a_takeover_is_rejected(
    jetstream, connect, monkeypatch
):
    """An owner reads its marker to renew it, freezes, and writes the copy after a takeover.

    Renewal copies an idle collection's marker to the end of the stream. The late copy must not
    replace the new owner's marker.
    """
    port, store, fences = jetstream.port, StreamApi.store, []
    await port.ensure()
    await port.read_position("users")
    port.open("users").keep_marker()
    fences.append(await port.publish(batch_of(jetstream, 1, 2)))
    successor = await connect(jetstream.url, jetstream.name)

    async def store_late(*arguments, **options):
        monkeypatch.setattr(StreamApi, "store", store)
        fences.append(await successor.publish(batch_of(jetstream, 3, fence=fences[0], epoch=2)))
        return await store(*arguments, **options)

    await _grow(jetstream, 3 * _NEAR_BYTES)
    await port.estimator.read(max_age_s=0)
    monkeypatch.setattr(StreamApi, "store", store_late)
    await port.renew_markers()
    assert [it.stream_seq for it in await _markers(jetstream)] == [fences[1]]


async def _take_over(harness, connect):
    port = await connect(harness.url, harness.name)
    await port.ensure()
    await port.read_position("users")
    port.open("users").keep_marker()
    return port


async def _renew_after_growth(harness, port):
    before = await _last_marker(harness)
    await _grow(harness, 2 * _NEAR_BYTES)
    await port.estimator.read(max_age_s=0)
    await port.renew_markers()
    assert (await _last_marker(harness)).stream_seq > before.stream_seq


async def _store_unmarked(harness, number):
    (event,) = batch_of(harness, number).events
    await trio.to_thread.run_sync(publish_message, harness.url, event.subject, event.payload)


@pytest.mark.parametrize("sender", ["the owner", "the previous owner"])
async def test_renewing_a_marker_does_not_hide_an_event_that_was_stored_after_it(
    jetstream, connect, monkeypatch, sender
):
    """An event that a partly stored batch left after the marker still counts towards the position.

    Renewal copies an idle collection's marker to the end of the stream. The event then precedes the
    marker, and would be published twice if mnc overlooked it.
    """
    port = await _take_over(jetstream, connect)
    fence = await port.publish(batch_of(jetstream, 1, 2))

    async def lose(*_, **__):
        raise OutcomeUnknownError("no answer")

    if sender == "the owner":
        with monkeypatch.context() as patch:
            patch.setattr(StreamApi, "store", lose)
            with pytest.raises(OutcomeUnknownError):
                await port.publish(batch_of(jetstream, 3, fence=fence))
    else:
        port = await _take_over(jetstream, connect)
    await _store_unmarked(jetstream, 3)
    for _ in range(3):
        await _renew_after_growth(jetstream, port)
        assert numbered(await jetstream.port.read_position("users")) == (3, fence)


async def test_events_are_rejected_until_the_writer_rewrites_a_marker_that_another_renewed(
    jetstream, connect
):
    """After process B renews process A's marker, A's events are rejected until A writes a marker.

    Renewal copies an idle collection's marker to the end of the stream. B assumes that no events
    follow its copy for as long as that copy is the newest marker. If A stored part of a batch
    without writing a marker first, B's next copy would hide those events, and they would be
    published twice.
    """
    port = await _take_over(jetstream, connect)
    fence = await port.publish(batch_of(jetstream, 1, 2))
    await _renew_after_growth(jetstream, await _take_over(jetstream, connect))
    assert numbered(await port.read_position("users")) == (2, fence)
    with pytest.raises(FenceLostError):
        await port.publish(batch_of(jetstream, 3, fence=fence))
    fence = await port.publish(mark_of(reached_at(2, fence)))
    await port.publish(batch_of(jetstream, 3, fence=fence))


@pytest.mark.parametrize(("has_restarted", "expected"), [(False, 0), (True, 1)])
async def test_repeated_marker_renewals_search_the_stream_for_events_at_most_once(
    jetstream, connect, monkeypatch, has_restarted, expected
):
    """Only the first renewal after a restart checks for events that were stored without a marker.

    Renewal copies an idle collection's marker to the end of the stream. Repeating the check would
    be visible to operators, because JetStream counts each empty search as an API error.
    """
    port = await _take_over(jetstream, connect)
    await port.publish(batch_of(jetstream, 1, 2))
    port = await _take_over(jetstream, connect) if has_restarted else port
    last, searches = MessageLookup.last, []
    monkeypatch.setattr(MessageLookup, "last", lambda *a, **k: searches.append(a) or last(*a, **k))
    for _ in range(4):
        await _renew_after_growth(jetstream, port)
    assert len(searches) == expected


async def test_each_batch_replaces_the_marker_even_after_a_restart(jetstream, connect):
    """Each batch removes the previous marker, even one that an earlier process wrote.

    So the collection always has exactly one marker. If markers piled up, mnc would have to remove
    several at once, which makes nats-server block the stream while it recounts every consumer's
    backlog.
    """
    fence = 0
    for numbers in (1, 2, 3), (4, 5):
        port = await _take_over(jetstream, connect)
        for number in numbers:
            fence = await port.publish(batch_of(jetstream, number, fence=fence))
            assert [it.stream_seq for it in await _markers(jetstream)] == [fence]


async def test_superseded_markers_are_counted_across_restarts_and_removed_at_a_threshold(
    jetstream, connect, monkeypatch
):
    """Old markers are removed together once 20 have piled up, even if mnc restarted in between.

    Removing a marker is slow if much data follows it, as here, so mnc appends new markers and
    counts the old ones. Two successive processes append 11 each. If the count began at zero with
    each process, frequent restarts would let the markers accumulate forever.
    """
    monkeypatch.setattr(marker_placement, "_MIN_BUDGET", 20)
    _, fence = await _leave_behind(jetstream, connect)
    for numbers, expected in (range(3, 14), 12), (range(14, 25), 1):
        port = await _take_over(jetstream, connect)
        for number in numbers:
            fence = await port.publish(batch_of(jetstream, number, fence=fence))
        await port.renew_markers()
        assert len(await _markers(jetstream)) == expected


async def test_a_burst_of_batches_does_not_fill_a_small_stream_with_superseded_markers(
    jetstream, connect
):
    """If old markers pile up in a nearly full stream, the next batch removes them.

    They are normally left to a periodic cleanup, which would come too late during a burst.
    """
    port, fence = await _leave_behind(jetstream, connect, max_msgs=143)
    for number in range(3, 101):
        fence = await port.publish(batch_of(jetstream, number, fence=fence))
    assert len(await _markers(jetstream)) == 1


async def _leave_behind(harness, connect, **config):
    """Return a new process's driver and the fence, for a marker that nobody has renewed."""
    await harness.port.ensure()
    await harness.amend(config)
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    await _grow(harness, 8 * _NEAR_BYTES)
    port = await connect(harness.url, harness.name)
    await port.ensure()
    assert numbered(await port.read_position("users")) == (2, fence)
    return port, fence


async def test_a_marker_far_back_in_the_stream_is_left_in_place_but_its_fence_becomes_stale(
    jetstream, connect
):
    """An old marker that is followed by much data stays in the stream, but only the newest applies.

    A new marker normally removes its predecessor. That makes nats-server scan all messages stored
    since, so here mnc only appends the new markers. A batch that still expects the old marker must
    be rejected, or a former owner could publish duplicates.
    """
    port, old = await _leave_behind(jetstream, connect)
    second = await port.publish(batch_of(jetstream, 3, fence=old))
    other = await connect(jetstream.url, jetstream.name)
    assert numbered(await other.read_position("users")) == (3, second)
    third = await other.publish(mark_of(reached_at(3, second)))
    assert [it.stream_seq for it in await _markers(jetstream)] == [old, second, third]
    with pytest.raises(FenceLostError):
        await jetstream.port.publish(batch_of(jetstream, 4, fence=old))


async def test_a_marker_far_back_in_the_stream_is_copied_to_the_end_and_removed_later(
    jetstream, connect
):
    """An idle collection's marker that is followed by much data is copied, but not yet removed.

    To remove a marker, nats-server scans all messages that were stored after it. So the original
    stays until that is cheap: here, until those messages are purged.
    """
    port, old = await _leave_behind(jetstream, connect, max_age=3600 * _S)
    port.open("users").keep_marker()
    await port.renew_markers()
    far, copy = await _markers(jetstream)
    assert (far.stream_seq, from_json(copy.payload)["covers"]) == (old, copy.stream_seq - 1)
    await jetstream.ask("STREAM.PURGE", {"filter": f"{jetstream.name}.orders.>"})
    await _renew_after_growth(jetstream, await _take_over(jetstream, connect))
    assert len(await _markers(jetstream)) == 1


async def test_a_marker_that_can_expire_is_immediately_superseded_by_a_permanent_copy(
    jetstream, connect
):
    """On takeover, a marker without `Nats-TTL: never` is rewritten with that header.

    mnc version 5e662fa2 wrote such markers. If one expired, an older marker that is still in the
    stream would become the current one again.
    """
    await _leave_behind(jetstream, connect)
    (old,) = await _markers(jetstream)
    await trio.to_thread.run_sync(publish_message, jetstream.url, old.subject, old.payload)
    await (await _take_over(jetstream, connect)).renew_markers()
    *_, last = await trio.to_thread.run_sync(read_messages, jetstream.url, jetstream.name)
    assert (last.headers["Nats-TTL"], last.headers.get("Nats-Rollup")) == ("never", None)


async def test_the_old_marker_is_always_replaced_if_the_stream_allows_one_message_per_subject(
    jetstream, connect
):
    """`mnc` removes the previous marker even where that is slow and it would normally just append.

    With `max_msgs_per_subject: 1`, this stream would reject a second marker on the same subject.
    """
    limit = {"max_msgs_per_subject": 1, "discard_new_per_subject": True}
    port, fence = await _leave_behind(jetstream, connect, **limit)
    fence = await port.publish(batch_of(jetstream, 3, fence=fence))
    assert [it.stream_seq for it in await _markers(jetstream)] == [fence]


async def test_the_newest_marker_still_determines_the_position_after_all_events_expire(
    jetstream, connect
):
    """When `max_age` has removed all events, a collection resumes from the newer of two markers.

    The older marker is still in the stream because mnc doesn't remove a marker that is followed by
    much data.
    """
    port, old = await _leave_behind(jetstream, connect)
    fence = await port.publish(batch_of(jetstream, 3, fence=old))
    has_removed = partial(port.has_removed, not_before_s=token(3).cluster_time.seconds)
    assert not await has_removed(fence)
    await jetstream.amend({"max_age": _S, "duplicate_window": _S})
    while len(await jetstream.stored()) > 2:  # noqa: ASYNC110
        await trio.sleep(0.1)
    assert numbered(await port.read_position("users")) == (3, fence)
    assert await has_removed(fence)
    assert not await has_removed(fence + 1)  # as in a restored stream
    assert not await port.has_removed(fence, not_before_s=2**32)  # too young to have expired


async def test_a_message_is_not_considered_expired_while_the_stream_has_an_older_event(jetstream):
    """`mnc` must distinguish expired messages from lost ones, because it republishes lost events.

    Retention removes the oldest messages first, so a message can't have expired if an older event
    is still stored.
    """
    await jetstream.port.ensure()
    await jetstream.amend({"max_age": 3600 * _S})
    await jetstream.port.publish(replace(mark_of(reached_at(0, 0)), collection="movies"))
    fence = await jetstream.port.publish(batch_of(jetstream, 1, 2))
    assert not await jetstream.port.has_removed(fence, not_before_s=0)
    await jetstream.purge()
    assert await jetstream.port.has_removed(fence, not_before_s=2**32)


@pytest.mark.parametrize("has_older_event", [False, True])
async def test_the_check_for_expired_events_is_not_misled_by_a_concurrent_marker_update(
    jetstream, monkeypatch, has_older_event
):
    """`mnc` decides whether a missing event expired or was lost by looking for older events.

    During that check, another collection replaces its marker, which was the stream's oldest
    message. The result must not change: mistaking expiry for data loss would republish events.
    """
    port, find = jetstream.port, StreamApi.find
    await port.ensure()
    first = await port.publish(replace(mark_of(reached_at(0, 0)), collection="movies"))
    await _grow(jetstream, 10_000 if has_older_event else 0)
    fence = await port.publish(batch_of(jetstream, 1, 2))
    await jetstream.ask("STREAM.PURGE", {"filter": f"{jetstream.name}.users.>"})

    async def find_after_a_new_marker(api, query):
        monkeypatch.setattr(StreamApi, "find", find)
        await port.publish(replace(mark_of(reached_at(0, first)), collection="movies"))
        return await find(api, query)

    monkeypatch.setattr(StreamApi, "find", find_after_a_new_marker)
    assert await port.has_removed(fence - 1, not_before_s=None) != has_older_event


async def test_a_dropped_collections_marker_does_not_expire_while_an_older_marker_remains(
    jetstream, connect, nats_session
):
    """A dropped collection's last marker normally gets a TTL, but not if earlier markers remain.

    Its expiry would make an earlier marker current again, so a frozen former owner that still
    expects that marker could publish.
    """
    await _leave_behind(jetstream, connect)
    api = StreamApi(nats_session, stream=jetstream.name)
    assert await RetiredMarkers(api, StreamSubjects(api.stream)).expire("users", before=token(9))
    (retired,) = await api.last_messages([marker_of(jetstream)])
    assert (retired.headers["Nats-TTL"], retired.headers.get("Nats-Rollup")) == ("never", None)


@pytest.mark.slow
async def test_the_marker_that_records_the_cleanup_of_dropped_collections_is_renewed(
    jetstream, nats_session, nursery
):
    """The retirement marker is rewritten regularly, so that the stream's `max_age` can't remove it.

    After a collection is dropped, mnc deletes its checkpoint and its marker. One retirement marker
    per database records up to which position the events of such collections were published. If it
    expired and the checkpoint collection were lost too, mnc could publish those events again.
    """
    await jetstream.port.ensure()
    await jetstream.amend({"max_age": 4 * _S, "duplicate_window": _S})
    api = StreamApi(nats_session, stream=jetstream.name)
    markers = RetiredMarkers(api, StreamSubjects(api.stream))
    await markers.note_retirement(Marker(position=Position(token=token(5)), database="shop"))
    nursery.start_soon(keep_renewing_retirement_markers, markers, lambda: ["shop"])
    await _wait_for_marker_after(jetstream, 1, "%24released%2Eshop")
    (found,) = await jetstream.port.markers()
    assert (found.position.token, found.is_retired) == (token(5), True)
