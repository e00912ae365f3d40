"""Substitute a dead letter or an object store reference for an event that the stream rejects."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from mnc.config import OversizePolicy, PoisonPolicy
from mnc.encode.dead_letter import dead_letter
from mnc.encode.headers import labelled_as_json
from mnc.encode.payload_reference import with_reference
from mnc.errors import NatsError, PayloadTooLargeError
from mnc.model import EncodedEvent
from mnc.nats.buckets.large_payloads import JetStreamPayloadStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Substitutes:
    """Finds substitutes for the events of a collection that the stream rejects.

    A substitute has the event's token and message id, and takes its place in the fenced batch. So
    it is stored once and in order, like the event itself.

    A substitute may be rejected too: a large payload becomes a reference, and a rejected reference
    may become a dead letter. A rejected dead letter stops the collection, so no event is lost if
    the stream rejects everything.
    """

    oversize: OversizePolicy
    """What to do with an event that is too large (NATS_OVERSIZE)."""
    poison: PoisonPolicy
    """What to do with an event that JetStream rejects for another reason (PUBLISH_ON_POISON)."""
    dead_letters: str
    """The subject of the collection's dead letters."""
    payloads: JetStreamPayloadStore
    key_of: Callable[[str], str] = lambda _: ""
    """Maps an event's subject to the subject of its entry in the key-value bucket; "" without a
    bucket. The bucket may need a large payload after the event has expired from the stream."""

    async def substitute(self, event: EncodedEvent, error: NatsError) -> EncodedEvent:
        """Return the substitute for `event`, which was sent alone and rejected with `error`.

        Raises an error of the same type as `error` if there is no substitute; NatsUnavailableError
        if the object store is unreachable; other NatsErrors if an operator has to fix the cause.

        Cancellation: the call can be repeated.
        """
        is_too_large = isinstance(error, PayloadTooLargeError)
        policy = self.oversize if is_too_large else self.poison
        if policy == "stop":
            if is_too_large:
                advice = "set NATS_OVERSIZE=objectstore"
            else:
                advice = "set PUBLISH_ON_POISON=deadletter to continue"
            remedy = f"{error.remedy}, or {advice}" if error.remedy else advice
            raise type(error)(error.message, remedy=remedy, code=error.code) from error
        if is_too_large and not event.short_payload:
            raise error
        if not is_too_large and event.dead_letter is not None:
            raise error
        if policy == "objectstore":
            # Store the payload first, so that every consumer of the message finds it.
            key = self.key_of(event.subject)
            reference = await self.payloads.put(event.message_id, event.payload, key=key)
            return with_reference(event, reference)
        if is_too_large:
            headers = labelled_as_json(event.headers)
            event = event.replace(payload=event.short_payload, short_payload=b"", headers=headers)
        if event.dead_letter is not None:
            return event
        return dead_letter(event, error, subject=self.dead_letters)
