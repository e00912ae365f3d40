"""For consumers of mnc: follow a collection, read large payloads, and find documents by key."""

from __future__ import annotations

import asyncio
import io
import json
import re
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from hashlib import sha256
from typing import Any
from urllib.parse import quote, unquote

from nats.aio.msg import Msg
from nats.errors import ConnectionClosedError, Error, NoRespondersError
from nats.js import JetStreamContext
from nats.js.api import AckPolicy, ConsumerConfig, DeliverPolicy, StreamInfo
from nats.js.errors import NotFoundError, ServiceUnavailableError

QUIET_S = 30
"""After this time without messages, the position moves past those of other subjects."""


class ChangesLostError(Exception):
    """Messages after the position may have expired, or the stream was deleted and made again."""


async def follow(
    jetstream: JetStreamContext, stream: str, subject: str = ">", position: str = ""
) -> AsyncIterator[tuple[list[Msg], str]]:
    """Yield messages in order, up to 100 at once, and the position after them.

    Store the position together with what the messages change, and continue with it; without one,
    the first message of the stream comes first. If there are no messages, only the position is new.

    Raises ChangesLostError. While NATS or a known stream is away, it waits.
    """
    while True:
        changes, count, began_s = None, 0, time.monotonic()
        try:
            seq, now_s = int(position.partition("@")[0] or 0), int(time.time())
            info = await jetstream.stream_info(stream)
            created = int(info.created.timestamp()) if info.created else 0
            if position and not _is_kept(info, created, position):
                raise ChangesLostError(f"the stream {stream} may lack changes after {position}")
            start = ConsumerConfig(
                ack_policy=AckPolicy.NONE,
                deliver_policy=DeliverPolicy.BY_START_SEQUENCE,
                opt_start_seq=seq + 1,
                inactive_threshold=60,
            )
            changes = await jetstream.pull_subscribe(subject, stream=stream, config=start)
            while count < 10_000:  # then look again whether messages have expired
                messages = await changes.fetch(100, timeout=QUIET_S)
                count += len(messages)
                if not messages or messages[-1].metadata.sequence.consumer != count:
                    break  # nothing is new, or some were lost on the way
                last = messages[-1].metadata
                position = f"{last.sequence.stream}@{created}@{int(last.timestamp.timestamp())}"
                yield messages, position
        except TimeoutError:
            pass  # nothing is new, or NATS is away
        except (NoRespondersError, NotFoundError, ServiceUnavailableError) as error:
            if isinstance(error, NotFoundError) and not position:
                raise
            await asyncio.sleep(1)
        finally:
            if changes:
                with suppress(ConnectionClosedError):
                    await changes.unsubscribe()
        if changes and not count and time.monotonic() - began_s > QUIET_S / 2:
            replicas = (info.cluster and info.cluster.replicas) or []
            is_behind = info.state.last_seq > seq or bool(info.config.max_age)
            is_quiet = is_behind and all(replica.current for replica in replicas)
            try:  # messages may also be on the way
                state = await changes.consumer_info()
                delivered = state.delivered and state.delivered.consumer_seq
                is_quiet &= not state.num_pending and not delivered
            except Error:
                is_quiet = False
            if is_quiet:
                position = f"{info.state.last_seq}@{created}@{now_s}"
                yield [], position


def _is_kept(info: StreamInfo, created: int, position: str) -> bool:
    """Say whether the stream has all messages after a position: sequence@created@stored."""
    numbers = [int(each) for each in position.split("@")]
    seq, known, stored_s = numbers[0], numbers[1], numbers[-1]
    # The markers of mnc never expire, so the first sequence number doesn't show that events have.
    if seq < info.state.last_seq and 0 < (info.config.max_age or 0) <= time.time() - stored_s:
        return False
    return info.state.first_seq - 1 <= seq <= info.state.last_seq and created == known


async def read(jetstream: JetStreamContext, data: bytes) -> bytes:
    """Return the payload of a message or of an entry in a bucket, which says where a large one is.

    Raises ValueError if the object store has another one.
    """
    if not data.startswith(b'{"_id":{"_data":') or b'"payload":{"bucket":' not in data:
        return data
    place = json.loads(data).get("payload", {})
    if "sha256" not in place:
        return data  # only its document has such a field
    payload = io.BytesIO()
    await (await jetstream.object_store(place["bucket"])).get(place["object"], writeinto=payload)
    if sha256(payload.getvalue()).hexdigest() != place["sha256"]:
        raise ValueError(f"the object {place['object']} has changed")
    return payload.getvalue()


def to_token(document_id: Any) -> str:
    """Return the last token of a document's subjects.

    The `_id` is a string, a whole number, `{"$oid": "65f0c0ff…"}` or `{"$uuid": "550e8400-…"}`,
    which plain documents have as text. Raises TypeError for others.
    """
    match document_id:
        case str():
            is_like_others = re.match(r"([0-9A-Fa-f]{24}|-?[0-9]+|)\Z|[a-z]:", document_id)
            token = quote(document_id, safe=":@").replace(".", "%2E").replace("~", "%7E")
            if is_like_others or "%" in token:
                token = f"s:{token}"
            return token if len(token) <= 200 else f"h:{sha256(token.encode()).hexdigest()}"
        case {"$oid": text}:
            return str(text)
        case {"$uuid": text}:
            return f"u:{text}"
        case int() | float() if not isinstance(document_id, bool) and document_id % 1 == 0:
            return str(int(document_id))
    raise TypeError(f"no id of the type {type(document_id).__name__} is known here")


def to_key(document_id: Any) -> str:
    """Return a document's key in a bucket, which then also ends its subjects; see `to_token`."""
    token = to_token(document_id).replace("%", "==")
    return token.replace(":", "=3A").replace("@", "=40")


def to_id(key: str) -> Any:
    """Return the `_id` for a key or a token. Raises ValueError if only the payload has it."""
    token = key.replace("=3A", ":").replace("=40", "@").replace("==", "%")
    if re.fullmatch("[0-9a-f]{24}", token):
        return {"$oid": token}
    if re.fullmatch("-?[0-9]+", token):
        return int(token)
    if not re.match("[a-z]:", token):
        return token
    if token[0] == "s":
        return unquote(token[2:])
    if token[0] == "u":
        return {"$uuid": token[2:]}
    raise ValueError(f"the payload has the id for the key {key}, but not this function")
