"""What a progress row says besides the position: whose table it is, and whether to trust it.

Monitoring reads the column `complete`, so a table that has received every document *withholds* that
value while it is stopped or lacks a rejected change. The column is null then. False would make an
earlier version demand a snapshot after a rollback.
"""

from collections.abc import Mapping
from typing import Any

from mnc_postgres.errors import NameTakenError
from mnc_postgres.plan import qualified
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Layout, Names, columns_of


async def read_progress_row(connection: Connection, layout: Layout) -> Mapping[str, Any]:
    """Return the row's columns, or nothing if there is no row.

    If `complete` is withheld, it is returned as True, and so is `is_withheld`.
    """
    query = layout.names.fill("select to_jsonb(it.*) from {progress} as it")
    found = await fetch(connection, query) if layout.progress_columns else []
    row: dict[str, Any] = found[0][0] if found else {}
    # In a table of the earliest version, null can also mean that no snapshot has ended yet. Other
    # tables don't need `was_complete`, which the user may not be allowed to add.
    was_complete = row.get("was_complete") or (layout.is_jsonb and row.get("snapshot"))
    if row.get("complete", False) is None and was_complete:
        row |= {"complete": True, "is_withheld": True}
    return row


async def withhold_complete(connection: Connection, names: Names) -> None:
    """Show that a table has stopped. Its next batch restores the column."""
    columns = await columns_of(connection, names.quoted["progress"])
    if {"position", "snapshot", "complete"} <= columns.keys():
        note = ", was_complete = true" if "was_complete" in columns else ""
        await names.run(connection, f"update {{progress}} set complete = null{note} where complete")


def owner_in(row: Mapping[str, Any]) -> str:
    """Return the table's collection, with its database if that is known; empty if neither is."""
    return qualified(row["collection"], row.get("database")) if row.get("collection") else ""


class OtherOwnerError(NameTakenError):
    """A table has the documents of another collection."""

    def __init__(self, layout: Layout, owner: str, collection: str) -> None:
        names = layout.names
        super().__init__(
            f"the table {names.table} belongs to the collection {owner}, not to {collection}. To "
            f"replace its rows, stop its sink and run `delete from {names.quoted['progress']}`. To "
            "keep them, use another table"
        )
