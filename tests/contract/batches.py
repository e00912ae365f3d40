"""Batches of numbered events. Their payloads contain the token, as real ones do."""

from tests.fakes.values import event, token

from mnc.model import Epoch, ResumeToken, StreamSeq
from mnc.nats.writers import Batch
from mnc.position.model import LaneProgress, Marker, Position
from mnc.support.json_text import to_json


def _event(number, *, stream, collection, type_bits):
    encoded = event(number, stream=stream)
    resume_token = {"_data": encoded.token.data}
    if type_bits is not None:
        resume_token["_typeBits"] = {"$binary": {"base64": "gsAe", "subType": "00"}}
    return encoded.replace(
        token=ResumeToken(encoded.token.data, type_bits),
        subject=f"{stream}.{collection}.insert.{number}",
        message_id=f"{encoded.message_id}-{collection}",  # unique across collections
        payload=to_json({"_id": resume_token}),
    )


def batch_of(harness, *numbers, fence=0, collection="users", type_bits=None, epoch=0):
    events = [
        _event(number, stream=harness.name, collection=collection, type_bits=type_bits)
        for number in numbers
    ]
    return Batch(
        events=events,
        collection=collection,
        marker=Marker(position=Position(token=events[-1].token, epoch=Epoch(epoch))),
        expected_seq=StreamSeq(fence),
    )


def mark_of(reached):
    """Return a batch that replaces the marker of `users` by one at `reached`."""
    return Batch(
        events=(),
        collection="users",
        marker=Marker(position=reached.position),
        expected_seq=reached.stream_seq,
    )


def marker_of(harness, collection="users"):
    return f"{harness.name}_position.{collection}"


def reached_at(number, seq):
    """Return the position of event `number`, with the fence `seq`."""
    return LaneProgress(position=Position(token=token(number)), stream_seq=StreamSeq(seq))


def numbered(position):
    """Return the number of the last event, and the fence."""
    return position.position.token.cluster_time.increment, position.stream_seq


async def numbers_of(harness):
    return [int(it.subject.split(".")[3]) for it in await harness.stored() if it.message_id]
