"""A proxy for a mongod that puts a prefix before the database in change events, as Atlas may."""

import socket
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import bson
from tests.injection.proxy import HOST

TENANT = "0123456789abcdef01234567_"

_BODY = 21
"""Where the document begins in an OP_MSG."""


def _with_prefix(reply, prefix):
    if b"postBatchResumeToken" not in reply:
        return reply
    body = bson.decode(reply[_BODY:])
    for event in body["cursor"].get("nextBatch", ()):
        for place in event.keys() & {"ns", "to"}:
            event[place]["db"] = prefix + event[place]["db"]
    rest = reply[4:_BODY] + bson.encode(body)
    return (len(rest) + 4).to_bytes(4, "little") + rest


def _forward(source, target, change):
    with suppress(OSError, bson.InvalidBSON), source.makefile("rb") as messages:
        while size := messages.read(4):
            target.sendall(change(size + messages.read(int.from_bytes(size, "little") - 4)))
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def shared_tier(port):
    """Give a proxy for the mongod on `port`. Its attribute `prefix` may be changed at any time."""

    class Handler(BaseRequestHandler):
        def handle(self):
            with suppress(OSError), socket.create_connection((HOST, port)) as mongod:
                Thread(target=_forward, args=(self.request, mongod, bytes), daemon=True).start()
                _forward(mongod, self.request, lambda reply: _with_prefix(reply, proxy.prefix))

    with ThreadingTCPServer((HOST, 0), Handler) as proxy:
        proxy.prefix, proxy.daemon_threads = TENANT, True
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
