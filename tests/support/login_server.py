"""A MongoDB server that requires passwordless authentication.

Only Atlas and MongoDB Enterprise support these mechanisms. So this proxy implements their server
side, following the specifications of MongoDB's drivers, and forwards all other commands to a
mongod. It can also answer `hello` like servers that only emulate MongoDB.
"""

import os
import socket
import struct
from collections.abc import Callable
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

import bson

_HEADER = struct.Struct("<iiii")
_OP_MSG = 2013
_BODY_AT = 21
"""Where the command begins in a message: after the header, the flags, and the kind of section."""

_GREETINGS = {"hello", "ismaster", "isMaster"}

_STS_HOST = "sts.mnc.test"
"""The client signs a request to this host, and sends it nothing."""


class RefusedError(Exception):
    """The credentials are wrong."""


Document = dict[str, Any]

Step = Callable[[Document], Document | None]
"""Answers a client's message in one conversation; None means success. Raises RefusedError."""


class LoginServer(ThreadingTCPServer):
    """Answers on 127.0.0.1; made by `login_server`."""

    daemon_threads = True

    def __init__(self, mongod_port, begin, hello):
        super().__init__(("127.0.0.1", 0), _Client)
        self.mongod_port = mongod_port
        self.begin = begin
        self.hello = hello
        self.logins = 0
        """How many connections have logged in."""
        Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def uri_of(self, database, options):
        host = f"127.0.0.1:{self.server_address[1]}"
        return f"mongodb://{host}/{database}?directConnection=true&{options}"


@contextmanager
def login_server(mongod_port, begin, *, hello=None):
    """Run a proxy in front of a mongod; `begin` starts a conversation.

    If `hello` is given, it is the response to that command after the handshake.
    """
    server = LoginServer(mongod_port, begin, hello)
    try:
        yield server
    finally:
        server.shutdown()
        server.server_close()


class _Client(BaseRequestHandler):
    server: LoginServer

    def handle(self):
        step = self.server.begin()
        is_known = self.server.hello is not None
        with (
            socket.create_connection(("127.0.0.1", self.server.mongod_port)) as mongod,
            suppress(ConnectionError),  # the client has gone
        ):
            while True:
                message = _receive(self.request)
                command = _command(message)
                if command.keys() & {"saslStart", "saslContinue"}:
                    reply = _converse(step, command)
                    if reply.get("done"):
                        is_known = True
                        self.server.logins += 1
                elif self.server.hello and {"hello", "$db"} <= command.keys():
                    reply = self.server.hello
                elif command.keys() & _GREETINGS or is_known:
                    mongod.sendall(message)
                    self.request.sendall(_receive(mongod))
                    continue
                else:
                    reply = _error(13, f"command {next(iter(command))} requires authentication")
                content = bytes(5) + bson.encode(reply)
                _, message_id, _, _ = _HEADER.unpack_from(message)
                header = _HEADER.pack(_HEADER.size + len(content), 0, message_id, _OP_MSG)
                self.request.sendall(header + content)


def _receive(connected):
    """Wait for a message. Raises ConnectionError when the connection is closed."""
    header = connected.recv(_HEADER.size, socket.MSG_WAITALL)
    if len(header) < _HEADER.size:
        raise ConnectionError("the connection has ended")
    length, *_ = _HEADER.unpack(header)
    return header + connected.recv(length - _HEADER.size, socket.MSG_WAITALL)


def _command(message):
    """Return the command; for the legacy opcode, which only handshakes use, a handshake."""
    *_, kind = _HEADER.unpack_from(message)
    if kind != _OP_MSG:
        return {"hello": 1}
    (size,) = struct.unpack_from("<i", message, _BODY_AT)
    return bson.decode(message[_BODY_AT : _BODY_AT + size])


def _converse(step, body):
    try:
        answer = step(bson.decode(body["payload"]))
    except RefusedError:
        return _error(18, "Authentication failed.")
    payload = b"" if answer is None else bson.encode(answer)
    return {"conversationId": 1, "done": answer is None, "payload": payload, "ok": 1.0}


def _error(code, text):
    names = {13: "Unauthorized", 18: "AuthenticationFailed"}
    return {"ok": 0.0, "errmsg": text, "code": code, "codeName": names[code]}


def token_login(token):
    """Accept clients that present a token, as OIDC does (MONGODB-OIDC)."""

    def step(said):
        if said.get("jwt") != token:
            raise RefusedError

    return lambda: step


def aws_login(key_id):
    """Accept clients that have signed a request to AWS with this key (MONGODB-AWS)."""

    def begin():
        nonce = b""

        def step(said):
            nonlocal nonce
            if not nonce:
                nonce = said["r"] + os.urandom(32)
                return {"s": nonce, "h": _STS_HOST}
            if f"Credential={key_id}/" not in said["a"]:
                raise RefusedError
            return None

        return step

    return begin
