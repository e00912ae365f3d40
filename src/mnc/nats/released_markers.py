"""Let the position markers of released collections expire.

A marker is replaced by a copy with a short time to live. Unlike a purge, that write is fenced, so
it can't remove a marker that an owner has written since, and it needs no further permission.

Without its marker, only the release record in MongoDB prevents a collection from being published
again, and that record is lost if somebody drops the database in MONGO_URI. So the stream also keeps
the position of the last release, in one *release marker* for each discovery.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from mnc.encode.subject import StreamSubjects, marker_subject
from mnc.errors import FenceLostError
from mnc.json_text import from_json, to_json
from mnc.model import NO_MESSAGE, ResumeToken, StreamSeq
from mnc.nats import links
from mnc.nats.lookup import MessageLookup
from mnc.nats.position_markers import LastPositions, encode_marker, last_positions, read_marker
from mnc.nats.publishing_mode import keeps_markers
from mnc.nats.stream_api import StreamApi
from mnc.position.model import Marker, StreamPosition

_RELEASED_TTL: Final = "10s"

_RELEASE_MARKER: Final = "$released"
"""A release marker is named `$released.<database>`. No collection name contains a `$`."""


class ReleasedMarkers:
    """Expires the markers of released collections in one stream. The methods raise SinkError.

    Cancellation: a marker may have been replaced. Every method can safely be repeated.
    """

    def __init__(self, api: StreamApi, subjects: StreamSubjects) -> None:
        self._api = api
        self._subjects = subjects
        self._lookup = MessageLookup(api, is_exclusive=True)

    async def position(self, collection: str) -> StreamPosition | None:
        """Return a collection's position in the stream; None if it has no message there."""
        return (await self._last_positions(collection)).fenced_by_marker

    async def _last_positions(self, collection: str) -> LastPositions:
        return await last_positions(self._api, self._subjects, collection, lookup=self._lookup)

    async def can_expire(self) -> bool:
        """Return whether markers can expire safely in this stream.

        In a work queue, a publisher assumes that a consumer has removed a missing marker, and
        continues without a fence. So the markers of a work queue must not expire.
        """
        info = await self._api.info()
        if info is None:
            return False
        config = info["config"]
        return keeps_markers(config) and all(
            config.get(flag) for flag in ("allow_msg_ttl", "allow_rollup_hdrs", "allow_atomic")
        )

    async def note_release(self, marker: Marker) -> None:
        """Store `marker` as its database's release marker if it is newer. Call before `expire`."""
        subject = marker_subject(self._api.stream, f"{_RELEASE_MARKER}.{marker.database}")
        while True:
            (last,) = await self._api.last_messages([subject])
            if last is not None and read_marker(last).position.token >= marker.position.token:
                return
            fence = await self._api.delete_marker_seq(subject) if last is None else last.stream_seq
            payload = encode_marker(replace(marker, is_released=True))
            with suppress(FenceLostError):
                await self._replace(subject, payload, fence=fence or NO_MESSAGE, ttl="never")
                return

    async def expire(self, collection: str, *, before: ResumeToken) -> bool:
        """Let a collection's marker expire if its position is `before` the release.

        Returns False if the marker has to stay, because an owner has advanced or replaced it.
        """
        last = await self._last_positions(collection)
        reached = last.fenced_by_marker
        if reached is None or reached.marker is None or reached.marker.is_released:
            return True
        if reached.position.token >= before:
            return False
        message = await self._api.message(last.marker_seq)
        if message is None:
            return False
        fields = {**from_json(message.payload), "released": True}
        if last.event is None:
            fields["covers"] = message.stream_seq
        if "previous" in fields:
            fields["previous"] = links.resolve(fields["previous"], message.stream_seq)
        payload = to_json(fields)
        try:
            await self._replace(message.subject, payload, fence=last.marker_seq, ttl=_RELEASED_TTL)
        except FenceLostError:
            return False
        return True

    async def _replace(self, subject: str, payload: bytes, *, fence: StreamSeq, ttl: str) -> None:
        headers: Mapping[str, str] = {
            "Nats-Expected-Stream": self._api.stream,
            "Nats-Expected-Last-Subject-Sequence": str(fence),
            "Nats-Rollup": "sub",
            "Nats-TTL": ttl,
        }
        await self._api.store(subject, payload, headers)
