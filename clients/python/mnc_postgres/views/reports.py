"""Decide when a view can change without harming the reports on it.

Postgres only changes a view that no transaction has read, and new reports wait behind the change.
The sink never waits for it, because the sink doesn't read the views.
"""

import time
from typing import Final, NamedTuple

from mnc_postgres.pool import Connection, fetch

BRIEFLY: Final = "set local lock_timeout = '50ms'"
"""For the locks that are requested while the sink or new reports wait."""

_FIRST_WAIT_S: Final = 0.01
_MAX_WAIT_S: Final = 30

_READERS: Final = """
select virtualtransaction from pg_locks join pg_database on pg_database.oid = database
where datname = current_database() and relation = to_regclass(%s) and granted
"""

_SNAPSHOTS: Final = """
select virtualtransaction from pg_locks join pg_stat_activity using (pid)
where locktype = 'virtualxid' and granted and datname = current_database()
    and backend_xmin is not null and usesysid is not null and pid <> pg_backend_pid()
"""
"""Autovacuum has no user."""


class BusyViewError(Exception):
    """A report that has prevented a view's change is still running."""


class _Attempt(NamedTuple):
    readers: set[str]
    at_s: float


class ViewLocks:
    """Locks views, and makes new reports wait only if that is likely to help.

    The first attempt hardly waits, and there is no other while one of its obstacles is running. If
    other reports have taken their place, as on a dashboard, there may never be a gap. So the next
    attempt waits for as long as the earlier reports have taken.
    """

    def __init__(self) -> None:
        self._failed = dict[str, _Attempt]()

    async def require_chance(self, connection: Connection, view: str) -> set[str]:
        """Return a view's readers. Raises BusyViewError if one has defeated the last attempt."""
        readers = {it for (it,) in await fetch(connection, _READERS, view)}
        if view in self._failed and readers & self._failed[view].readers:
            raise BusyViewError
        return readers

    async def lock(self, connection: Connection, view: str) -> None:
        """Lock a view until the transaction ends. Raises BusyViewError and LockNotAvailable.

        A transaction may only lock one view, or it could deadlock with a report that joins two.
        """
        readers = await self.require_chance(connection, view)
        wait_s = _FIRST_WAIT_S
        if earlier := self._failed.get(view):
            wait_s = min(wait_s + time.monotonic() - earlier.at_s, _MAX_WAIT_S)
        self._failed[view] = _Attempt(readers, time.monotonic())
        # LOCK TABLE would also lock the view's table, and so make the sink wait.
        await connection.execute(
            f"set local lock_timeout = {round(1000 * wait_s)};"
            f" alter view {view} alter _seq drop default; set local lock_timeout = '2s'"
        )
        del self._failed[view]


async def open_snapshots(connection: Connection) -> set[str]:
    """Return the other transactions that may not see what has been committed so far."""
    return {it for (it,) in await fetch(connection, _SNAPSHOTS)}
