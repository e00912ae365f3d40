"""A gateway on 127.0.0.1 that silently drops single connections, chosen by their requests.

A dropped connection (`is_forgotten`) stays open on both sides, and loses everything after the
chosen request.
"""

import socket
import threading
from contextlib import suppress

import bson
from bson.errors import BSONError
from tests.injection.proxy import HOST


class Flow:
    """One connection through the gateway."""

    def __init__(self, client, server):
        self.client, self.server = client, server
        self.is_forgotten = False
        self.is_open = True
        """Whether the client still has it."""

    def close(self):
        for end in self.client, self.server:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


class Gateway:
    """A context manager. `kind_of` names the kind of a request from its flow and its data."""

    def __init__(self, server_port, kind_of=lambda flow, _: flow):
        self._server_port, self._kind_of = server_port, kind_of
        self._listener = socket.create_server((HOST, 0))
        self.port = self._listener.getsockname()[1]
        self._flows, self._choosing, self._is_chosen = [], threading.Lock(), None
        self.forgotten = {}
        """The last forgotten flow of each kind."""

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for flow in self._flows:
            flow.close()

    @property
    def open_flows(self):
        return [it for it in self._flows if it.is_open]

    def forget_next(self, is_chosen):
        """Drop the next connection whose request satisfies `is_chosen`; None drops nothing."""
        with self._choosing:
            self._is_chosen = is_chosen

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                flow = Flow(client, socket.create_connection((HOST, self._server_port)))
                self._flows.append(flow)
                for carry in self._carry_requests, self._carry_replies:
                    threading.Thread(target=carry, args=[flow], daemon=True).start()

    def _carry_requests(self, flow):
        with suppress(OSError):
            while data := flow.client.recv(65536):
                if not flow.is_forgotten:
                    self._consider(flow, self._kind_of(flow, data))
                    flow.server.sendall(data)
        flow.is_open = False
        if not flow.is_forgotten:
            flow.close()

    def _carry_replies(self, flow):
        with suppress(OSError):
            while data := flow.server.recv(65536):
                if not flow.is_forgotten:
                    flow.client.sendall(data)
        with suppress(OSError):
            if not flow.is_forgotten:
                flow.client.shutdown(socket.SHUT_RDWR)

    def _consider(self, flow, kind):
        with self._choosing:
            if kind and self._is_chosen and self._is_chosen(kind):
                flow.is_forgotten, self._is_chosen = True, None
                self.forgotten[kind] = flow


class MongoKinds:
    """Names a request to MongoDB by its command, and by the stages of its cursor."""

    def __init__(self):
        self._stages = {}

    def __call__(self, _, data):
        if b"\x03client\0" in data:
            return "handshake"
        body = data[21:]  # after the header of an OP_MSG
        try:
            command = bson.decode(body[: int.from_bytes(body[:4], "little")])
        except BSONError:
            return None
        name, session = next(iter(command)), str(command.get("lsid"))
        if name == "aggregate":
            self._stages[session] = [next(iter(it)) for it in command["pipeline"]]
        stages = self._stages.get(session, ()) if name in {"aggregate", "getMore"} else ()
        return " ".join([name, *stages])
