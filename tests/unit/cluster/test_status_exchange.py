"""A large status is split into messages that fit the server's limit."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.virtual_time import virtual_time

from mnc.cluster.status_exchange import Reply, StatusExchange, in_parts


def test_status_items_are_packed_into_messages_up_to_the_size_limit():
    """An instance sends its collections' statuses to a peer in NATS messages of limited size.

    One collection's status is never split. A status that exceeds the limit by itself is omitted,
    because NATS closes the connection on an oversized message.
    """
    items = [b"11", b"2", b"3", b"4444444", b"5"]
    assert list(in_parts(items, max_bytes=6)) == [b"11,2,3", b"5"]
    assert list(in_parts([], max_bytes=4)) == []


class SlowReply:
    """A session on which the node `b` replies with a message every `pause_s`."""

    def __init__(self, *, parts, pause_s):
        self._messages = [*[b"{}"] * parts, b""]
        self._pause_s = pause_s

    @asynccontextmanager
    async def subscription(self, subject, receive):
        async def reply():
            for data in self._messages:
                await trio.sleep(self._pause_s)
                receive(SimpleNamespace(subject=subject.replace(">", "b"), data=data))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(reply)
            yield
            nursery.cancel_scope.cancel()

    def encode(self, *_arguments, **_options):
        return b""

    def send_now(self, _messages):
        pass


@pytest.mark.parametrize(
    ("parts", "pause_s", "is_complete", "waited_s"),
    [(9, 0.25, True, 2.5), (1, 1.5, False, 1.0), (99, 0.25, False, 3.0)],
)
@virtual_time
async def test_the_timeout_for_a_status_reply_is_extended_while_parts_keep_arriving(
    parts, pause_s, is_complete, waited_s
):
    """An instance with thousands of collections sends its status to a peer in several messages.

    The peer normally waits 1 s for the reply, but waits up to 3 s while messages keep arriving.
    """
    session = SlowReply(parts=parts, pause_s=pause_s)
    exchange = StatusExchange(
        session, subject="status", node="a", name="mnc-0", collections=list, problems=None
    )
    began = trio.current_time()
    assert await exchange.ask({"b"}) == {"b": Reply([{}] * parts) if is_complete else None}
    assert trio.current_time() - began == pytest.approx(waited_s)
