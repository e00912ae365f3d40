"""One interface to the fake and the real stream, for contract tests of both."""

from dataclasses import dataclass

import trio
from tests.fakes.stream import FakeStream
from tests.support.jetstream import ask_jetstream, read_messages

from mnc.model import EncodedEvent
from mnc.nats.stream import JetStream


class OwnedStream(JetStream):
    """The real driver with one writer for each collection, as the collections' owner keeps them.

    Like `FakeStream`, it lets a test address those writers by the collection's name.
    """

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._writers = {}

    def open(self, collection):
        if collection not in self._writers:
            self._writers[collection] = super().open(collection)
        return self._writers[collection]

    async def read_position(self, collection):
        return await self.open(collection).read_position()

    async def recheck_position(self, collection):
        return await self.open(collection).recheck_position()

    async def publish(self, batch):
        return await self.open(batch.collection).publish(batch)


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """A stored message. Markers have no id, and only the real stream has their payload."""

    stream_seq: int
    subject: str
    message_id: str | None
    payload: bytes | None


class FakeStreamHarness:
    def __init__(self):
        self.name = "cs"
        self.port = FakeStream(name=self.name)

    async def stored(self):
        return [
            Stored(
                stream_seq=message.stream_seq,
                subject=message.subject,
                message_id=content.message_id if isinstance(content, EncodedEvent) else None,
                payload=content.payload if isinstance(content, EncodedEvent) else None,
            )
            for message in self.port.messages
            for content in [message.content]
        ]

    async def delete(self):
        self.port.delete()

    async def purge(self):
        self.port.purge()

    async def limit(self, max_messages):
        self.port.max_messages = max_messages


class JetStreamHarness:
    """A real stream. The test has a second connection to it."""

    def __init__(self, port, *, url, name, port_url=None):
        self.name = name
        self.port = port
        self.url = url
        self.port_url = port_url or url
        """The driver's URL, which differs from `url` if the driver logs in as another user."""

    async def ask(self, verb, body=None):
        return await trio.to_thread.run_sync(ask_jetstream, self.url, f"{verb}.{self.name}", body)

    async def stored(self):
        messages = await trio.to_thread.run_sync(read_messages, self.url, self.name)
        return [
            Stored(
                stream_seq=message.stream_seq,
                subject=message.subject,
                message_id=message.headers.get("Nats-Msg-Id"),
                payload=message.payload,
            )
            for message in messages
        ]

    async def delete(self):
        await self.ask("STREAM.DELETE")

    async def purge(self):
        await self.ask("STREAM.PURGE")

    async def limit(self, max_messages):
        await self.amend({"max_msgs": max_messages})

    async def amend(self, settings):
        info = await self.ask("STREAM.INFO")
        config = info["config"]
        answer = await self.ask("STREAM.UPDATE", {**config, **settings})
        assert "error" not in answer
