"""Lets Python consumers fetch a payload that is too large for the stream; see docs/messages.md.

`mnc.encode.payload_reference` defines how a message refers to such a payload.
"""

import asyncio
import io

from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.errors import BadObjectMetaError, ObjectNotFoundError

from mnc.encode.payload_reference import (
    PAYLOAD_HEADER,
    PayloadMismatchError,
    PayloadReference,
    checked,
    read_reference,
    with_reference,
)

__all__ = [
    "PAYLOAD_HEADER",
    "PayloadMismatchError",
    "PayloadReference",
    "checked",
    "read_reference",
    "resolve",
    "with_reference",
]


async def resolve(jetstream: JetStreamContext, message: Msg, *, timeout_s: float = 30.0) -> bytes:
    """Return the full payload of a message, in the format that NATS_PAYLOAD selects.

    If the message refers to an object, this reads the object and checks its size and SHA-256. Call
    this function in the asyncio loop of the NATS client.

    Raises TimeoutError after `timeout_s` seconds, PayloadMismatchError, ValueError if the reference
    is invalid, and nats-py's errors, such as `nats.js.errors.NotFoundError` if the object has been
    removed.
    """
    reference = read_reference(message.headers or {}, message.data)
    if reference is None:
        return message.data
    # Without `writeinto`, `get` copies the whole buffer for each chunk.
    buffer = io.BytesIO()
    async with asyncio.timeout(timeout_s):
        store = await jetstream.object_store(reference.bucket)
        try:
            await store.get(reference.object, writeinto=buffer)
        except BadObjectMetaError as error:  # the object's metadata is a delete marker
            raise ObjectNotFoundError from error
    return checked(buffer.getvalue(), reference)
