"""Oversized events, duplicate and misleading events from shards, and bulk checkpoint errors."""

from contextlib import nullcontext
from itertools import count

import bson
import pytest
from bson.datetime_ms import DatetimeMS
from bson.raw_bson import RawBSONDocument
from pymongo.errors import BulkWriteError, NetworkTimeout, OperationFailure

from mnc.config.change_streams import CaptureOptions
from mnc.model import ClusterTime, ResumeToken
from mnc.mongo.changes.cursor import CursorReply
from mnc.mongo.changes.sharded_events import ShardedEvents, repeats_last
from mnc.mongo.changes.unreadable_events import read_large_event
from mnc.mongo.checkpoints.batched_collection import _errors
from mnc.mongo.decode.decoding import Events
from mnc.mongo.decode.raw_documents import RAW

_LARGE = {"fullDocument", "fullDocumentBeforeChange", "updateDescription"}


class _Oplog:
    """Returns `first` to the cursor that is opened first, and `then` to each after it."""

    def __init__(self, first, then):
        self._replies = [first]
        self._then = then
        self.open_cursors = 0

    def cursor(self):
        return _Cursor(self, self._replies.pop() if self._replies else self._then)


class _Cursor:
    def __init__(self, server, events):
        self._server = server
        self._events = list(events)
        self._fields = {}

    def open(self, pipeline):
        self._server.open_cursors += 1
        self._fields = pipeline[-1]["$project"]

    def get_more(self, _, *, await_ms):
        found = [self._project(event) for event in self._events[:1]]
        self._events = self._events[1:]
        return CursorReply(events=found, token={"_data": "after"}, size_bytes=1, is_last=False)

    def _project(self, event):
        wanted = {name for name, is_wanted in self._fields.items() if is_wanted}
        return {
            name: value
            for name, value in event.items()
            if name in (wanted | {"_id"} if wanted else event.keys() - _LARGE)
        }

    def close(self):
        self._server.open_cursors -= 1


def _update(token, **fields):
    return {"_id": {"_data": token}, "operationType": "update", **fields}


def test_an_oversized_event_read_field_by_field_gets_no_fields_from_other_events():
    """When mnc rereads an event over 16 MiB to fetch it in parts, it skips any other event.

    For each large field, mnc reopens the change stream at the same position. Here the first read
    returns only event 2, but later reads return event 1 before it. That can happen if the user's
    pipeline filters on `fullDocument`, which MongoDB looks up anew on each read. Event 2 must not
    get the document of event 1.
    """
    event = _update("2", fullDocument={"n": 2}, updateDescription={"n": 2})
    server = _Oplog([event], [_update("1", fullDocument={"n": 1}), event])
    reply = read_large_event(server.cursor, [])
    assert reply.events == [event]
    assert server.open_cursors == 0


def test_reading_an_oversized_event_fails_if_it_stops_matching_the_filter_midway():
    """An event over 16 MiB is fetched in parts, by reopening the change stream per large field.

    If the user's filter no longer matches the event on a later read, mnc raises an error instead of
    returning an incomplete event.
    """
    event = _update("1", fullDocument={"n": 1})
    server = _Oplog([event], [_update("2", fullDocument={"n": 2})])
    with pytest.raises(NetworkTimeout):
        read_large_event(server.cursor, [])
    assert server.open_cursors == 0


def _index_event(seconds, operation, **fields):
    token = {"_data": f"82{seconds:08X}000000012B042C0100296E04"}
    names = {"db": "db", "coll": "users"}
    return {"_id": token, "operationType": operation, "ns": names, **fields}


_INDEX = {"operationDescription": {"indexes": [{"name": "name_1"}]}}


@pytest.mark.parametrize(
    ("before", "is_repeated"),
    [
        ([_index_event(1, "createIndexes", **_INDEX)], True),
        (
            [_index_event(1, "createIndexes", **_INDEX), _index_event(2, "dropIndexes", **_INDEX)],
            False,
        ),
        ([_index_event(1, "createIndexes", operationDescription={"indexes": []})], False),
        ([_index_event(1, "createIndexes", **_INDEX, collectionUUID=b"another")], False),
        ([], False),
    ],
)
def test_an_index_event_is_a_duplicate_only_if_it_equals_the_event_just_before_it(
    before, is_repeated
):
    """Every shard emits its own event for one `createIndexes`, and mnc publishes only the first.

    If the index was dropped in between, a second identical event is a new operation, not a
    duplicate.
    """
    events = [
        *before,
        _index_event(3, "createIndexes", **_INDEX),
        _index_event(4, "createIndexes", **_INDEX),
    ]
    assert repeats_last(events, ClusterTime(3, 1)) == is_repeated


_SECONDS = count(1)
"""Gives each event a later cluster time than the one before."""


class _Server:
    """A fake connection, client and database in one, which finds documents by `_id`."""

    def __init__(self, *ids, is_sharded=True, text="x"):
        self._ids = ids
        self._text = text
        self._queries = 0
        self.is_sharded = is_sharded
        self.client = self

    def __getitem__(self, _):
        return self

    def explaining(self):
        return nullcontext()

    def calling(self, _):
        return nullcontext(self)

    def command(self, command, *, codec_options, **_):
        self._queries += 1
        assert self._queries < 100, "the lookup is repeated for ever"
        wanted = bson.decode(bson.encode(command["filter"]), RAW)["_id"]["$in"]
        found = [{"_id": each, "text": self._text} for each in wanted if each in self._ids]
        return bson.decode(bson.encode({"cursor": {"firstBatch": found, "id": 0}}), codec_options)


class _LaggingServer(_Server):
    """A new primary, which shows a document only to a query that waits for the time `since`."""

    def __init__(self, *ids, since):
        super().__init__(*ids)
        self._since = since

    def command(self, command, **options):
        waits_for = command["readConcern"]["afterClusterTime"]
        has_caught_up = ClusterTime(waits_for.time, waits_for.inc) >= self._since
        return (super() if has_caught_up else _Server()).command(command, **options)


class _ReshardedServer(_Server):
    """Has `_id` as its shard key by now, so its query plans no longer filter by shard."""

    def command(self, command, *, codec_options, **options):
        if "explain" in command:
            return bson.decode(bson.encode({"queryPlanner": {}}), codec_options)
        return super().command(command, codec_options=codec_options, **options)


def _event(number, operation, *, is_marked=True, **fields):
    return {
        "_id": {"_data": f"82{next(_SECONDS):08X}0000000129"},
        "operationType": operation,
        "ns": {"db": "db", "coll": "users"},
        "documentKey": {"region": 1, "_id": number},
        **fields,
        **({"mustCheck": operation} if is_marked else {}),
    }


def _read(server, *events, is_raw=True):
    """Return the operations and documents of all parts of a reply, and the parts' tokens."""
    sharded = ShardedEvents(server, CaptureOptions())
    sharded.marking((), is_looked_up=True)
    given = Events.of([bson.encode(event) for event in events]) if is_raw else events
    replies = [CursorReply(events=given, token={"_data": "end"}, size_bytes=1, is_last=True)]
    found, tokens = [], []
    while not tokens or tokens[-1] != "end":
        reply = sharded.correct(replies.pop)
        found += [(event["operationType"], event.get("fullDocument")) for event in reply.events]
        tokens.append(reply.token["_data"])
        assert reply.is_last == (tokens[-1] == "end")
    return found, tokens


@pytest.mark.parametrize("is_raw", [True, False])
def test_a_delete_on_a_sharded_cluster_becomes_a_replace_if_the_document_still_exists(is_raw):
    """MongoDB emits a `delete` when a shard key update moves a document to another shard.

    Consumers would remove a document that still exists, so mnc looks it up by `_id` and publishes
    it. Likewise, an update whose `fullDocument` is null because of the move gets the document.
    """
    delete, gone = _event(1, "delete"), _event(2, "delete")
    update, late = _event(1, "update", fullDocument=None), _event(2, "update", fullDocument=None)
    found, _ = _read(_Server(1), delete, gone, update, late, is_raw=is_raw)
    document = {"_id": 1, "text": "x"}
    assert found == [
        ("replace", document),
        ("delete", None),
        ("update", document),
        ("update", None),
    ]


def test_the_lookup_of_documents_moved_between_shards_waits_for_the_latest_events_time():
    """After a `delete` on a sharded cluster, mnc checks whether the document only changed shards.

    The query's `afterClusterTime` is that of the batch's last event. A lagging server might
    otherwise miss the moved document, and consumers would then delete it.
    """
    first, last = _event(1, "delete"), _event(2, "delete")
    server = _LaggingServer(2, since=ResumeToken(last["_id"]["_data"]).cluster_time)
    found, _ = _read(server, first, last)
    assert found == [("delete", None), ("replace", {"_id": 2, "text": "x"})]


def test_a_document_that_changed_shards_before_a_resharding_is_not_published_as_deleted():
    """The shard key at the time of a `delete` decides whether the document may only have moved.

    MongoDB emits a `delete` when a shard key update moves a document to another shard. That can't
    happen with the current shard key, the immutable `_id`. But the first event's `documentKey`
    still has the old shard key, `region`, so mnc looks the document up and publishes a `replace`.
    The second event has only `_id`, and remains a `delete`.
    """
    without_key = _event(2, "delete", documentKey={"_id": 2})
    found, _ = _read(_ReshardedServer(1), _event(1, "delete"), without_key)
    assert found == [("replace", {"_id": 1, "text": "x"}), ("delete", None)]


def test_a_document_of_almost_16_mib_is_looked_up_after_moving_between_shards():
    """MongoDB emits a `delete` when a document changes shards, so mnc fetches the document by id.

    If a query's result is too large, mnc retries with fewer ids. A single huge document must be
    accepted, or the retries would never end and would block all later events.
    """
    text = "x" * (16 * 1024 * 1024 - 1000)
    ((operation, document),), _ = _read(_Server(1, text=text), _event(1, "delete"))
    assert (operation, len(document["text"])) == ("replace", len(text))


@pytest.mark.parametrize("size_bytes", [4000, 100_000])
def test_the_lookup_of_documents_moved_between_shards_handles_large_ids_and_documents(size_bytes):
    """MongoDB emits a `delete` when a document changes shards, so mnc fetches the document by id.

    The test uses sizes below and above 4 KB, where PyMongo changes how it represents raw BSON.
    """
    key, text = size_bytes * "k", size_bytes * "x"
    found, _ = _read(_Server(key, 1, text=text), _event(key, "delete"), _event(1, "delete"))
    assert found == [("replace", {"_id": each, "text": text}) for each in (key, 1)]


@pytest.mark.parametrize(
    "value",
    [
        DatetimeMS(8_640_000_000_000_000),  # JavaScript's latest date
        DatetimeMS(-(2**62)),
        [{"from": DatetimeMS(2**62)}],
        "not UTF-8: ??",
    ],
    ids=["late", "early", "nested", "text"],
)
@pytest.mark.parametrize("place", ["shard key", "field of a pipeline"])
def test_out_of_range_dates_and_invalid_utf8_do_not_break_events_from_a_sharded_cluster(
    value, place
):
    """On a sharded cluster, mnc inspects each `delete` to see if the document only changed shards.

    That extra step must accept every value that MongoDB can store, even one that Python's
    `datetime` or a strict UTF-8 decoder would reject.
    """
    fields = {"documentKey": {"key": value, "_id": 1}} if place == "shard key" else {"own": value}
    raw = bson.encode(_event(1, "delete", **fields)).replace(b": ??", b": \xff\xfe")
    found, _ = _read(_Server(1), RawBSONDocument(raw))
    assert found == [("replace", {"_id": 1, "text": "x"})]


def test_a_reply_is_split_if_its_looked_up_documents_are_too_large_together():
    """`mnc` fetches documents that have changed shards, and adds them to a batch of change events.

    With five documents of 4 MB, the batch is passed on in several parts. Each part has the resume
    token of its last event, so reading can continue from there.
    """
    events = [_event(number, "delete") for number in range(5)]
    insert = _event(5, "insert", is_marked=False, fullDocument={"_id": 5})
    text = "x" * 4_000_000
    found, tokens = _read(_Server(*range(5), text=text), *events, insert)
    replaced = [("replace", {"_id": number, "text": text}) for number in range(5)]
    assert found == [*replaced, ("insert", {"_id": 5})]
    assert len(tokens) > 1
    assert set(tokens[:-1]) < {event["_id"]["_data"] for event in events}


def test_the_pipeline_gets_no_sharding_stages_on_a_replica_set():
    """On a sharded cluster, mnc adds a change stream stage to spot documents that changed shards.

    A replica set has no shards, so its aggregation pipeline stays unchanged.
    """
    stages = [{"$match": {"operationType": "insert"}}]
    sharded = ShardedEvents(_Server(is_sharded=False), CaptureOptions())
    assert sharded.marking(stages, is_looked_up=True) is stages


_UNCONFIRMED = {"code": 64, "errmsg": "waiting for replication timed out"}


def _failure(index, code):
    return {"index": index, "code": code, "errmsg": f"error {code}"}


def test_a_duplicate_key_error_in_a_bulk_checkpoint_write_is_not_a_failure():
    """A checkpoint's conditional upsert gets a duplicate key error if a newer checkpoint exists.

    Nothing needs to be saved then. Any other write error fails only the checkpoint that caused it.
    """
    error = BulkWriteError({"writeErrors": [_failure(0, 11000), _failure(2, 121)]})
    first, second, third = _errors(error, count=3)
    assert (first, second) == (None, None)
    assert isinstance(third, OperationFailure)
    assert third.code == 121


@pytest.mark.parametrize("failures", [[], [_failure(1, 11000)]])
def test_a_write_concern_error_fails_every_checkpoint_in_a_bulk_write(failures):
    """MongoDB may roll back writes that lack a majority, so all of them must be retried."""
    error = BulkWriteError({"writeErrors": failures, "writeConcernErrors": [_UNCONFIRMED]})
    errors = _errors(error, count=3)
    assert [each and getattr(each, "code", None) for each in errors] == [64, 64, 64]
