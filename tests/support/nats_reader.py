"""Read a stream over a plain socket, which is ten times as fast as with nats-py."""

import json
import socket
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import uuid4

_REQUEST_TIMEOUT_S = 5
_READ_TIMEOUT_S = 10
_BATCH = 50
"""The server disconnects a client that has too many bytes waiting."""
_TOKENS = 9
"""The reply subject with a message's metadata has nine tokens, or eleven and more."""
_NO_RESPONDERS = "503"
_NO_MESSAGES = "404 No Messages"


class StoredMessage(NamedTuple):
    stream_seq: int
    stored_at: datetime
    subject: str
    headers: Mapping[str, str]
    payload: bytes


class _Received(NamedTuple):
    subject: str
    reply: str
    headers: Mapping[str, str]
    payload: bytes


class Connection:
    """A connection to a server, with one subscription for all answers."""

    def __init__(self, url, timeout_s):
        parts = urlsplit(url)
        address = parts.hostname, parts.port
        self._socket = socket.create_connection(address, timeout=timeout_s)
        self._input = self._socket.makefile("rb", buffering=2**20)
        self.inbox = f"_INBOX.{uuid4().hex}"
        try:
            self._log_in(parts.username, parts.password)
        except OSError:  # the server has just exited
            self.close()
            raise

    def _log_in(self, user, password):
        if not self._input.readline().startswith(b"INFO"):
            raise ConnectionError("the server doesn't greet")
        options = {"verbose": False, "pedantic": False, "headers": True, "no_responders": True}
        if user:
            options |= {"user": user, "pass": password}
        self._send(f"CONNECT {json.dumps(options)}\r\nSUB {self.inbox} 1\r\n".encode())

    def close(self):
        self._input.close()
        self._socket.close()

    def subscribe(self, subject):
        """Receive the messages of one more subject."""
        self._send(f"SUB {subject} 2\r\n".encode())

    def publish(self, subject, payload, headers=None):
        """Send a request, which is answered with messages."""
        lines = "".join(f"{name}: {value}\r\n" for name, value in (headers or {}).items())
        block = f"NATS/1.0\r\n{lines}\r\n".encode() if headers else b""
        sizes = f"{len(block)} {len(block + payload)}" if headers else len(payload)
        head = f"{'H' * bool(headers)}PUB {subject} {self.inbox} {sizes}\r\n"
        self._send(b"%b%b%b\r\n" % (head.encode(), block, payload))

    def receive(self):
        while True:
            kind, *fields = self._input.readline().split() or [b""]
            match kind:
                case b"PING":
                    self._send(b"PONG\r\n")
                case b"MSG" | b"HMSG":
                    break
                case b"-ERR" | b"":
                    raise OSError(b" ".join(fields))
        subject, _, *reply, size = fields
        block = b""
        if kind == b"HMSG":
            *reply, headers_size = reply
            block = self._input.read(int(headers_size))
        payload = self._input.read(int(size) - len(block) + 2)[:-2]
        if len(block) + len(payload) < int(size):
            raise ConnectionError("the server has ended within a message")
        return _Received(subject.decode(), b"".join(reply).decode(), _headers(block), payload)

    def _send(self, data):
        self._socket.sendall(data)


def _headers(block):
    """Return the headers, with the status of a message that has one as `Status`."""
    first, _, rest = block.decode().partition("\r\n")
    lines = (line.partition(":") for line in rest.splitlines() if line)
    headers = {name: value.strip() for name, _, value in lines}
    status = first.removeprefix("NATS/1.0").strip()
    return {"Status": status, **headers} if status else headers


def _connect(url, timeout_s):
    *others, last = url.split(",")
    for server in others:
        try:
            return Connection(server, timeout_s)
        except OSError:  # it is down, as one of a cluster may be
            continue
    return Connection(last, timeout_s)


def request(url, subject, payload=b"", headers=None):
    """Send a request and return the response. Raises OSError if there is no responder."""
    connection = _connect(url, _REQUEST_TIMEOUT_S)
    try:
        connection.publish(subject, payload, headers)
        answer = connection.receive()
    finally:
        connection.close()
    if answer.headers.get("Status") == _NO_RESPONDERS:
        raise ConnectionRefusedError(f"nobody answers to {subject}")
    return answer.payload


def read_stream(url, stream, *, first_seq=1):
    """Yield what a stream holds from `first_seq` on, in order, up to now.

    If a rollup replaces a message during the read, both versions may be missing. To read a marker
    that mnc may be replacing, use `last_of_subject`.
    """
    connection = _connect(url, _READ_TIMEOUT_S)
    try:
        config = {
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": first_seq,
            "ack_policy": "none",
            "mem_storage": True,
            "inactive_threshold": _READ_TIMEOUT_S * 10**9,
        }
        wanted = {"stream_name": stream, "config": config}
        connection.publish(f"$JS.API.CONSUMER.CREATE.{stream}", json.dumps(wanted).encode())
        created = json.loads(connection.receive().payload)
        assert "error" not in created, created
        pending, seq = created["num_pending"], first_seq - 1
        known_by = time.monotonic() + _READ_TIMEOUT_S
        interrupted_at = None
        while pending:
            wanted = {"batch": min(pending, _BATCH), "no_wait": True}
            connection.publish(
                f"$JS.API.CONSUMER.MSG.NEXT.{stream}.{created['name']}", json.dumps(wanted).encode()
            )
            for _ in range(min(pending, _BATCH)):
                message = connection.receive()
                is_unknown = message.headers.get("Status") == _NO_RESPONDERS
                if is_unknown and time.monotonic() < known_by:
                    break  # the consumer is on another server of the cluster, so ask again
                if is_unknown and seq >= first_seq:  # the consumer expired during a long pause
                    yield from read_stream(url, stream, first_seq=seq + 1)
                    return
                if message.headers.get("Status") == _NO_MESSAGES and interrupted_at != seq:
                    interrupted_at = seq
                    break  # the server's inactivity timer also ends a request, so ask once more
                if not message.reply:  # what was pending has been removed since
                    return
                place = message.reply.split(".")
                seq, _, stored_at_ns, pending = map(
                    int, place[5:9] if len(place) == _TOKENS else place[7:11]
                )
                yield StoredMessage(
                    stream_seq=seq,
                    stored_at=datetime.fromtimestamp(stored_at_ns / 1e9, UTC),
                    subject=message.subject,
                    headers=message.headers,
                    payload=message.payload,
                )
    finally:
        connection.close()
