"""Put a server at a distance, with a TCP proxy that delays both directions.

The proxy of the fault tests needs too much CPU for a bench, and an event loop would round each
delay up to whole milliseconds. This proxy has a process of its own, with a thread per direction.
"""

from __future__ import annotations

import multiprocessing
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_HOST = "127.0.0.1"
_READ_BYTES = 256 * 1024


@contextmanager
def distant_port(port: int, *, round_trip_s: float) -> Iterator[int]:
    """Yield a local port that leads to `port`, with this round trip and no limit on bandwidth."""
    if not round_trip_s:  # a proxy would only take CPU
        yield port
        return
    with socket.create_server((_HOST, 0)) as listener:
        proxy = multiprocessing.get_context("spawn").Process(
            target=_serve, args=(listener, port, round_trip_s / 2), daemon=True
        )
        proxy.start()
        try:
            yield listener.getsockname()[1]
        finally:
            proxy.kill()
            proxy.join()


def _serve(listener: socket.socket, port: int, delay_s: float) -> None:
    while True:
        client, _ = listener.accept()
        threading.Thread(target=_connect, args=(client, port, delay_s), daemon=True).start()


def _connect(client: socket.socket, port: int, delay_s: float) -> None:
    with client, suppress(OSError), socket.create_connection((_HOST, port)) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        replies = threading.Thread(target=_forward, args=(server, client, delay_s), daemon=True)
        replies.start()
        _forward(client, server, delay_s)
        replies.join()


def _forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Send on what `source` receives, each piece `delay_s` later, until either side closes."""
    pieces: deque[tuple[float, bytes]] = deque()
    with suppress(OSError):
        while True:
            while pieces and pieces[0][0] <= time.monotonic():
                target.sendall(pieces.popleft()[1])
            if pieces:
                left_s = max(pieces[0][0] - time.monotonic(), 0)
                if not select.select([source], [], [], left_s)[0]:
                    continue
            if not (data := source.recv(_READ_BYTES)):
                break
            pieces.append((time.monotonic() + delay_s, data))
        target.sendall(b"".join(data for _, data in pieces))
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
