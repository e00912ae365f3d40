"""Idle collections add no work per reply, and no position passes an undelivered event.

A route carries one collection's events from a shared change stream to its lane. Its frontier is the
position up to which it has received all of them.
"""

import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.capture.reading import Reading, take_all
from trio_util import run_and_cancelling

import mnc.capture


@contextmanager
def _executed_lines():
    """Yield a list that gets an entry for each line of `mnc.capture` that runs."""
    lines, folder, previous = [], str(Path(mnc.capture.__file__).parent), sys.gettrace()

    def trace(frame, event, _):
        if not frame.f_code.co_filename.startswith(folder):
            return None
        if event == "line":
            lines.append(frame.f_lineno)
        return trace

    sys.settrace(trace)
    try:
        yield lines
    finally:
        sys.settrace(previous)


def _quiet_routes(reading, count):
    return [reading.route(f"quiet{number}") for number in range(count)]


async def _work_for_lone_events(reading, route):
    with _executed_lines() as lines:
        for _ in range(20):
            token = reading.source.write(route.namespace.collection)
            await trio.sleep(0.1)
            assert [it.token for it in take_all(route)] == [token]
    return len(lines)


@virtual_time
async def test_the_work_per_change_stream_reply_does_not_grow_with_idle_collections():
    """With one collection per customer, almost all collections are idle at any given time."""

    async def work(quiet):
        reading = Reading()
        users, others = reading.route("users"), _quiet_routes(reading, quiet)
        async with reading.running(reading.reader(users, *others)):
            await trio.sleep(1)
            others.pop().close()
            lines = await _work_for_lone_events(reading, users)
        assert all(it.has_advanced and it.passed == users.frontier for it in others)
        return lines

    assert await work(500) == await work(5)


@pytest.mark.parametrize("obstacle", ["a full lane", "not caught up"])
@virtual_time
async def test_the_cost_of_a_rejected_reader_merge_does_not_grow_with_idle_collections(obstacle):
    """Finding that two change streams can't be merged yet costs the same for 5 or 500 collections.

    mnc tries to merge an extra change stream into the shared one after each reply from MongoDB. A
    full buffer or a lagging change stream can prevent that for hours.
    """

    async def work(quiet):
        reading = Reading(budget_bytes=20_000)
        users, slow = reading.route("users"), reading.route("slow")
        older = reading.reader(*_quiet_routes(reading, quiet), slow)
        if obstacle == "a full lane":
            reading.source.insert("slow", 8)
            with trio.move_on_after(1):
                await older.run()
        async with reading.running(reading.reader(users, merge=older.merge)):
            await _work_for_lone_events(reading, users)  # the first offer has to find the full lane
            return await _work_for_lone_events(reading, users)

    assert await work(500) == await work(5)


@virtual_time
async def test_the_position_of_a_stopped_collection_no_longer_advances_with_the_reader():
    """A stopped collection's position stays fixed while the shared change stream moves on.

    The lane saves this position as its checkpoint, so advancing it would skip events.
    """
    reading = Reading()
    users, movies = reading.route("users"), reading.route("movies")
    async with reading.running(reading.reader(users, movies)):
        before = reading.source.write("movies")
        await trio.sleep(1)
        users.end()
        missed = reading.source.write("users")
        await trio.sleep(1)
        assert before <= users.frontier < missed <= movies.frontier
        assert users.has_advanced


@virtual_time
async def test_a_collection_detached_from_its_reader_stays_at_its_last_delivered_event():
    """A slow collection that is taken off the shared change stream keeps its own position.

    The collection will continue on a separate change stream, after the last event that it received.
    If its position still followed the shared change stream, events would be skipped.
    """
    reading = Reading(budget_bytes=40_000)
    stuck, flowing = reading.route("stuck"), reading.route("flowing")
    reading.source.insert("stuck", 100)
    async with reading.running(reading.reader(stuck, flowing, detach=lambda _: True)):
        await trio.sleep(5)
        assert stuck.frontier == take_all(stuck)[-1].token < flowing.frontier


@virtual_time
async def test_an_added_collection_does_not_advance_with_the_old_change_stream():
    """A collection that joins a shared change stream doesn't inherit that stream's position.

    The open change stream filters out the newcomer, `movies`, so mnc reopens it further back. Until
    the new change stream delivers, the position of `movies` must stay before its unread event. The
    position of `quiet`, which was there before, must not move backwards.
    """
    reading = Reading(budget_bytes=1)
    others = reading.budget.open_account()
    await others.reserve(1)
    users, quiet, movies = map(reading.route, ["users", "quiet", "movies"])
    missed, last = reading.source.write("movies"), reading.source.write("users")
    reader = reading.reader(users, quiet)
    async with run_and_cancelling(reader.run):
        await trio.sleep(1)  # the reply waits for room
        assert reader.add([movies])
        others.close()
        await trio.sleep(1)  # the next change stream waits for room
        assert len(reading.source.streams) == 2
        assert movies.frontier < missed
        assert not movies.has_advanced
        assert quiet.frontier >= last
        assert quiet.has_advanced


@virtual_time
async def test_a_collection_reports_no_progress_until_the_reader_reaches_its_position():
    """A lane doesn't count as working until the shared change stream has reached its position.

    Here the change stream is still reading older events for another collection. A lane that has
    restarted after an error uses this flag, `has_advanced`, to report its recovery. Set too early,
    the flag would clear the error before the change stream is back where the lane failed.
    """
    reading = Reading(budget_bytes=40_000)
    reading.source.insert("slow", 100)
    slow, ahead = reading.route("slow"), reading.route("ahead", reading.source.write("ahead"))
    async with run_and_cancelling(reading.reader(slow, ahead).run):
        while slow.frontier < reading.source.tokens("slow")[50]:
            await trio.sleep(0.1)
            assert not ahead.has_advanced
            take_all(slow)
        while slow.frontier < ahead.frontier:
            await trio.sleep(0.1)
            take_all(slow)
        assert ahead.has_advanced


@pytest.mark.parametrize("is_from_failed_reader", [False, True])
@virtual_time
async def test_a_closed_route_does_not_displace_the_new_route_of_its_collection(
    is_from_failed_reader,
):
    """After a lane restarts, events go to its new buffer ("route"), and not to its closed old one.

    A reader is the task that reads one change stream and fills the routes. When a reader fails,
    another takes over its routes, which may include the closed one. If that route replaced the new
    one, the restarted lane would get no events.
    """
    reading = Reading()
    old, new, movies = map(reading.route, ["users", "users", "movies"])
    reader = reading.reader(movies) if is_from_failed_reader else reading.reader(movies, old)
    async with reading.running(reader):
        await trio.sleep(1)
        failed = reading.reader(old)
        old.close()
        assert reader.add([new])
        if is_from_failed_reader:
            assert reader.take_over_routes(failed)
        token = reading.source.write("users")
        await trio.sleep(1)
    assert [it.token for it in take_all(new)] == [token]


@virtual_time
async def test_a_lane_that_restarts_while_the_change_stream_opens_gets_its_events():
    """A lane restarts and replaces its event buffer before MongoDB's first reply has arrived.

    When the reply arrives, mnc must discard only the old buffer, and deliver to the new one.
    """
    reading = Reading()
    old, new, movies = map(reading.route, ["users", "users", "movies"])
    token = reading.source.write("users")
    reader = reading.reader(old, movies)
    async with reading.running(reader):
        await trio.sleep(0.0005)
        old.close()
        assert reader.add([new])
        await trio.sleep(1)
    assert [it.token for it in take_all(new)] == [token]


@virtual_time
async def test_a_lane_still_counts_as_started_while_a_mongodb_reply_is_partly_delivered():
    """Waiting for memory halfway through a change stream reply doesn't reset a lane's progress.

    Only the first of two events fits in memory, so the collection's position is at that event.
    `has_advanced`, the flag with which a restarted lane reports its recovery, must stay set.
    """
    reading = Reading(budget_bytes=1)
    users = reading.route("users")
    async with run_and_cancelling(reading.reader(users).run):
        reading.source.tick()
        await trio.sleep(1)
        first, _ = reading.source.transact("users", "users")
        await trio.sleep(1)
        assert users.frontier == first
        assert users.has_advanced
