"""Tokens, events and checkpoints for tests, made from small numbers."""

import random
from dataclasses import replace

from tests.fakes.tokens import event_token

from mnc.encode.payloads import SHORTENED_FROM_BYTES
from mnc.model import ClusterTime, EncodedEvent, Epoch, Namespace, StreamSeq
from mnc.position.model import LaneProgress, Marker, Position, SavedCheckpoint, StreamPosition

DATABASE = "test"


def ns(name):
    """Return the collection with this name in DATABASE, or the one that `database.name` names."""
    return Namespace.of(name, home=DATABASE)


NAMESPACE = ns("users")


class Highest(random.Random):
    """Always draws the upper bound."""

    def uniform(self, _a, b):
        return b


def token(number):
    """Return the token of event `number`; tokens sort like their numbers."""
    return event_token(ClusterTime(1_700_000_000, number))


def event(number, *, payload=None, stream="cs"):
    """Return event `number`, an insert into `users`, whose payload contains its token."""
    position = token(number)
    if payload is None:
        payload = b'{"_id":{"_data":"%b"}}' % position.data.encode()
    return EncodedEvent(
        token=position,
        operation="insert",
        subject=f"{stream}.users.insert.{number}",
        message_id=position.data,
        payload=payload,
        short_payload=b'{"n":%d}' % number if len(payload) >= SHORTENED_FROM_BYTES else b"",
        committed_at_s=1_700_000_000.0,
    )


def events(first, last):
    """Return the events from `first` up to and including `last`."""
    return [event(number) for number in range(first, last + 1)]


def checkpoint(number, *, stream_seq, epoch=0):
    """Return the checkpoint of event `number` with the fence `stream_seq`."""
    position = Position(token=token(number), epoch=Epoch(epoch))
    return LaneProgress(position=position, stream_seq=StreamSeq(stream_seq))


def idle(since, number, *, stream_seq=0):
    """Return the checkpoint of a collection without changes from `since` to `number`."""
    quiet = checkpoint(since, stream_seq=stream_seq)
    return replace(quiet, position=quiet.position.advance(token(number)))


def marked(progress):
    """Return the position in a stream whose marker is at `progress`."""
    marker = Marker(
        position=progress.position, database=NAMESPACE.database, generation=progress.generation
    )
    return StreamPosition.at(marker, progress.stream_seq)


def saved(progress, **history):
    """Return the checkpoint that MongoDB has after `progress` was saved."""
    return SavedCheckpoint(
        position=progress.position,
        stream_seq=progress.stream_seq,
        generation=progress.generation,
        **history,
    )


def why_unready(part):
    """Return the sentence of a part's `problem`, or None if it has none."""
    problem = part.problem()
    return problem and problem.sentence


def worker_status(name, collection, state="caught up", backlog=0, age_s=None, *, partitions=1):
    """Return a worker's row in `/status`."""
    facts = {"name": name, "kind": "worker", "collections": [collection], "partitions": partitions}
    times = {"oldest_change_age_s": age_s, "time_left_s": age_s and 7 * 86400 - age_s}
    return {**facts, "state": state, "backlog": backlog, **times}
