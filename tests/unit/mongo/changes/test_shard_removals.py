"""A change stream keeps its cursor while a removed shard may still have unread events.

`mnc` sometimes reopens a cursor just for speed, to switch between MongoDB's `updateLookup` and
fetching updated documents in bulk. But a new cursor can't read a shard that has been removed.
"""

from types import SimpleNamespace

import pytest

from mnc.errors import PositionLostError
from mnc.model import ClusterTime
from mnc.mongo.changes import shard_removals
from mnc.mongo.changes.shard_removals import ShardRemovals
from mnc.mongo.connection import failures


def _at(seconds):
    return ClusterTime(seconds, 0)


@pytest.fixture
def removals_with(monkeypatch):
    """Return a factory for a `ShardRemovals` that receives the given shard listings in order."""
    monkeypatch.setattr(shard_removals, "_POLL_S", 0)

    def make(*listings):
        answers = iter([it and (frozenset(it[0]), _at(it[1])) for it in listings])
        monkeypatch.setattr(ShardRemovals, "_list", lambda _: next(answers))
        return ShardRemovals(SimpleNamespace(is_sharded=True), "shop", None)

    return make


def test_polling_detects_a_shard_that_was_added_and_then_removed_again(removals_with):
    """`mnc` lists the shards periodically, so it notices even a shard that existed only briefly.

    An open change stream cursor still reads a removed shard, but a new cursor would miss that
    shard's events. So mnc keeps its cursor until it has read past the time of the removal.
    """
    removals = removals_with(("ab", 10), ("abc", 20), ("ab", 30), ("ab", 40))
    assert removals.may_reopen_at(_at(10))
    removals.poll()
    assert not removals.may_reopen_at(_at(25))
    assert removals.has_removal_after(_at(25))
    assert removals.may_reopen_at(_at(30))


def test_a_failed_shard_listing_blocks_reopening_the_cursor_until_a_listing_succeeds(removals_with):
    """Before reopening a change stream by choice, mnc lists the shards to see if one was removed.

    A new cursor would miss a removed shard's unread events, so mnc keeps the old cursor if the
    listing fails. Later listings must work normally, and still detect a removal.
    """
    removals = removals_with(None, ("ab", 20), ("a", 30))
    assert not removals.may_reopen_at(_at(10))
    assert not removals.has_removal_after(_at(10))
    assert removals.may_reopen_at(_at(10))
    assert not removals.may_reopen_at(_at(10))


def test_losing_a_cursor_that_still_reads_a_removed_shard_is_reported_as_a_lost_position():
    """Only a change stream cursor opened before a shard's removal can read that shard's events.

    If that cursor fails, mnc must not simply open a new one, which on MongoDB 6.0 and 7.0 would
    silently omit those events.
    """
    assert isinstance(failures.source_error(failures.RemovedShardError()), PositionLostError)
