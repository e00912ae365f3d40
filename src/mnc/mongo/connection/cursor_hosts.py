"""Close each cursor on the server that has it, even if that server only answers later. Blocking.

MongoDB never times out a cursor while its session lives, and pymongo reuses sessions. But a cursor
is usually closed after an error, which is just when pymongo can't use its server for a moment.
"""

import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import pymongo
from pymongo.database import Database
from pymongo.errors import ConnectionFailure, PyMongoError
from pymongo.read_preferences import ReadPreference
from pymongo.server_description import ServerDescription

from mnc.mongo.connection.read_member import Address

_FIRST_ATTEMPT_S: Final = 1.0
"""The deadline while the caller waits. It is short, because the caller wants to open a cursor."""

_LATER_ATTEMPT_S: Final = 10.0
_PAUSE_S: Final = 1.0

_GIVE_UP_S: Final = 1800.0
"""By then, MongoDB has ended an unused session by itself."""


class _Kill(NamedTuple):
    database: Database[Any]
    command: Mapping[str, object]
    host: Address | None
    until_s: float


class _Choice(threading.local):
    last: Address | None = None
    required: Address | None = None


class CursorHosts:
    """Knows which server a command went to, and sends the commands that close cursors there."""

    def __init__(self) -> None:
        self._choice = _Choice()
        self._pending = deque[_Kill]()
        """A thread runs as long as this isn't empty."""
        self._changing = threading.Lock()
        self._stopped = threading.Event()

    def select(self, servers: Sequence[ServerDescription]) -> Sequence[ServerDescription]:
        """Choose the same mongos out of several every time, as long as it is available.

        This is the client's `server_selector`. A cursor exists only in the mongos that opened it,
        but even within a session pymongo would send `getMore` to any mongos. In a replica set,
        `ReadMember` has already chosen one server.
        """
        if self._choice.required is not None:
            return [it for it in servers if it.address == self._choice.required]
        chosen = sorted(servers, key=lambda it: it.address)[:1]
        self._choice.last = chosen[0].address if chosen else None
        return chosen

    @property
    def last(self) -> Address | None:
        """The server of this thread's last command; None if the client never has a choice."""
        return self._choice.last

    def kill(
        self, database: Database[Any], command: Mapping[str, object], host: Address | None
    ) -> None:
        """Run a command on `host` within a second, or else in the background. Never raises."""
        kill = _Kill(database, command, host, time.monotonic() + _GIVE_UP_S)
        if not self._is_settled(kill, _FIRST_ATTEMPT_S):
            with self._changing:
                self._pending.append(kill)
                if len(self._pending) == 1:
                    threading.Thread(target=self._retry, name="kill cursors", daemon=True).start()

    def stop(self) -> None:
        """Stop retrying. Never blocks."""
        self._stopped.set()

    def _retry(self) -> None:
        while not self._stopped.wait(_PAUSE_S):
            for _ in range(len(self._pending)):
                kill = self._pending[0]
                is_over = time.monotonic() > kill.until_s
                is_over = is_over or self._is_settled(kill, _LATER_ATTEMPT_S)
                with self._changing:
                    self._pending.popleft()
                    if not is_over:
                        self._pending.append(kill)
                    if not self._pending:
                        return

    def _is_settled(self, kill: _Kill, timeout_s: float) -> bool:
        """Send the command if its server is up; return False if another attempt may help."""
        known = kill.database.client.topology_description.known_servers
        if not any(kill.host in (None, it.address) for it in known):
            return False
        self._choice.required = kill.host
        try:
            with pymongo.timeout(timeout_s):
                kill.database.command(dict(kill.command), read_preference=ReadPreference.NEAREST)
        except PyMongoError as error:
            return not (error.timeout or isinstance(error, ConnectionFailure))
        except Exception:  # noqa: BLE001 - a passwordless login may fail with any error
            return False
        finally:
            self._choice.required = None
        return True
