"""Serve `FakeNatsServer` on a port, so that contract tests run on it without any change."""

import json
import threading
import time
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from types import SimpleNamespace

import pytest
from tests.fakes.jetstream import VERSION
from tests.fakes.nats_server import MAX_PAYLOAD_BYTES, FakeNatsServer, read_message

on_fake_server_too = pytest.mark.parametrize(
    "nats_server", ["nats-server", "fake-server"], indirect=True
)
"""Repeats a test on the server of the stage tests."""

_INFO = {
    "server_id": "fake",
    "server_name": "fake",
    "version": VERSION,
    "headers": True,
    "jetstream": True,
    "max_payload": MAX_PAYLOAD_BYTES,
}


@contextmanager
def serving_fake():
    with ThreadingTCPServer(("127.0.0.1", 0), _Client) as listener:
        listener.daemon_threads = True
        listener.nats, listener.lock = FakeNatsServer(time.time), threading.Lock()
        threading.Thread(target=listener.serve_forever, daemon=True).start()
        try:
            yield SimpleNamespace(url=f"nats://127.0.0.1:{listener.server_address[1]}")
        finally:
            listener.shutdown()


class _Client(StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        self.subscriptions = {}
        """The id of each subscription, by its subject."""
        nats, lock = self.server.nats, self.server.lock
        with lock:
            nats.clients.append(self)
        with suppress(ConnectionError):
            self._write(f"INFO {json.dumps(_INFO)}")
            for line in self.rfile:
                if line.startswith((b"PUB", b"HPUB")):
                    message = read_message(line, self.rfile)
                    with lock:
                        self._publish(message)
                else:
                    with lock:
                        self._execute(line.decode().split())
        with lock:
            nats.clients.remove(self)

    def _execute(self, command):
        match command:
            case ["PING"]:
                self._write("PONG")
            case ["SUB", subject, sid]:
                self.subscriptions[subject] = sid
            case ["UNSUB", sid]:
                self.subscriptions = {it: n for it, n in self.subscriptions.items() if n != sid}

    def _publish(self, request):
        """Forward a message, or emulate the consumer with which tests read a whole stream."""
        nats = self.server.nats
        match request.subject.split("."):
            case ["$JS", "API", "CONSUMER", "CREATE", stream]:
                self._unread = list(nats.jetstream.streams[stream].messages)
                nats.answer(request, {"name": "reader", "num_pending": len(self._unread)})
            case ["$JS", "API", "CONSUMER", "MSG", "NEXT", stream, name]:
                for _ in range(json.loads(request.payload)["batch"]):
                    it = self._unread.pop(0)
                    place = f"{it.stream_seq}.0.{int(it.stored_at_s * 1e9)}.{len(self._unread)}"
                    reply = f"$JS.ACK.{stream}.{name}.1.{place}"
                    self.deliver(request.reply, it._replace(reply=reply))
            case _:
                nats.publish(request)

    def deliver(self, subscription, message):
        block = message.header_block
        body = block + message.payload
        fields = [message.subject, self.subscriptions[subscription], message.reply]
        fields = ["HMSG", *fields, str(len(block))] if block else ["MSG", *fields]
        with suppress(ConnectionError):  # this runs in the sender's thread, which must go on
            self._write(f"{' '.join(filter(None, fields))} {len(body)}", body + b"\r\n")

    def _write(self, line, rest=b""):
        self.wfile.write(f"{line}\r\n".encode() + rest)
