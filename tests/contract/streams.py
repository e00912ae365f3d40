"""A stream on a nats-server, real or fake, as a contract test sees it."""

from dataclasses import dataclass

import trio
from tests.support.jetstream import ask_jetstream, read_messages


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """A stored message. Markers have no id."""

    stream_seq: int
    subject: str
    message_id: str | None
    payload: bytes


class JetStreamHarness:
    """A stream with its driver. The test has a second connection to it."""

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
