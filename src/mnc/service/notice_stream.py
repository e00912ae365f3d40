"""The stream of notices, which also records what has been announced.

So a restart or a new owner doesn't repeat a notice. The subjects are `<collection>.state`,
`.history` and `.backfill`, `<stream>.retention`, and `<code>.problem`. The messages are JSON.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, Literal

from mnc.encode.subject import encode_name
from mnc.errors import (
    FenceLostError,
    NatsUnavailableError,
    OutcomeUnknownError,
    StreamMissingError,
)
from mnc.model import Namespace
from mnc.nats.config.stream_config import NOTICES_BYTES, NOTICES_DESCRIPTION, notice_stream
from mnc.nats.config.stream_info import StreamConfig
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.problems import Kind
from mnc.support.json_text import to_json


@dataclass(frozen=True, slots=True)
class Notice:
    """A notice about a collection, a stream or a kind of problem.

    A notice is not published if the last notice on its subject has the same `id`.
    """

    event: Literal[
        "stopped",
        "recovered",
        "history_ending",
        "snapshot_ended",
        "rewind_ended",
        "stream_filling",
        "problem",
        "resolved",
    ]
    topic: Literal["state", "history", "backfill", "retention", "problem"]
    text: str
    """The whole notice in one sentence, for a chat message."""
    id: str
    reason: str = ""
    remedy: str = ""
    kind: Kind | None = None


_ID: Final = "Mnc-Notice"
"""The header with a notice's id, by which duplicates are recognised."""


class NoticeStream:
    """Publishes notices to the stream `<stream>_notices`. The methods raise NatsError."""

    def __init__(
        self, session: NatsSession, *, stream: str, key_of: Callable[[Namespace], str]
    ) -> None:
        """`stream` is the name of the event stream, and `key_of` is `Settings.key_of`."""
        self._key_of = key_of
        self._session = session
        self._events = StreamApi(session, stream=stream)
        self._api = StreamApi(session, stream=notice_stream(stream))

    @property
    def reachable_for_s(self) -> float:
        """For how long the session has been connected to NATS."""
        return self._session.connected_for_s

    async def prepare(self) -> None:
        """Create the stream if it is missing, so that it can be read before the first notice."""
        if await self._api.info() is None:
            await self._create()

    async def last_seq(self) -> int:
        """Return a number that changes with each notice of any instance."""
        info = await self._api.info()
        return 0 if info is None else info.state.last_seq

    async def subjects_of(self, topic: str) -> Collection[str]:
        """Return the subjects that hold notices of a topic."""
        return (await self._api.subjects(f"{self._api.stream}.*.{topic}")).keys()

    def subject(self, namespace: Namespace, topic: str) -> str:
        """Return the subject of the notices about a collection."""
        return f"{self._api.stream}.{encode_name(self._key_of(namespace))}.{topic}"

    async def publish(
        self, namespace: Namespace, notice: Notice, *, after: str | None = None
    ) -> None:
        """Publish a notice, unless the last notice on its subject has the same id.

        With `after`, the notice is only published if the last notice has the id `after`.
        """
        subject = self.subject(namespace, notice.topic)
        await self._store(subject, notice, {"collection": str(namespace)}, after=after)

    async def publish_for_stream(self, stream: str, notice: Notice) -> None:
        """Publish a notice about a stream, unless its subject's last notice has the same id."""
        subject = f"{self._api.stream}.{stream}.{notice.topic}"
        await self._store(subject, notice, {"collection": "", "stream": stream}, after=None)

    def subject_of_kind(self, kind: Kind) -> str:
        """Return the subject of the notices about a kind of problem."""
        return f"{self._api.stream}.{kind.code}.problem"

    async def publish_for_kind(self, kind: Kind, notice: Notice) -> None:
        """Like `publish_for_stream`, for a kind of problem."""
        await self._store(self.subject_of_kind(kind), notice, {"collection": ""}, after=None)

    async def _store(
        self, subject: str, notice: Notice, about: Mapping[str, str], *, after: str | None
    ) -> None:
        try:
            (last,) = await self._api.last_messages([subject])
        except StreamMissingError:
            if after is not None:
                return
            last = None
            await self._create()
        last_id = None if last is None else last.headers.get(_ID)
        if last_id == notice.id or (after is not None and last_id != after):
            return
        fields = {
            "event": notice.event,
            **about,
            "time": datetime.now(UTC).isoformat(timespec="seconds"),
            "reason": notice.reason,
            "remedy": notice.remedy,
            "text": notice.text,
        }
        if (kind := notice.kind) is not None:
            fields |= {"code": kind.code, "severity": kind.severity, "runbook": kind.runbook}
        # If two instances publish the same notice, the fence rejects the second.
        fence = 0 if last is None else last.stream_seq
        headers = {_ID: notice.id, "Nats-Expected-Last-Subject-Sequence": str(fence)}
        try:
            await self._api.store(subject, to_json(fields), headers)
        except FenceLostError:
            return  # another instance has published it
        except OutcomeUnknownError as error:
            raise NatsUnavailableError(error.message) from error  # the next attempt checks again

    async def _create(self) -> None:
        events = (await self._events.existing_info()).config
        config = {
            "name": self._api.stream,
            "description": NOTICES_DESCRIPTION,
            "subjects": [f"{self._api.stream}.*.*"],
            "storage": "file",
            "retention": "limits",
            "discard": "old",
            "max_bytes": NOTICES_BYTES,
            "max_msgs_per_subject": 10,  # a subject is one topic of one collection
            "num_replicas": events.num_replicas,
        }
        await self._api.create(StreamConfig.of(config))
