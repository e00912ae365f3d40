"""Read and write the columns of a progress row that don't simply hold the progress.

Monitoring reads the column `complete`, so a table that has received every document *withholds* that
value while it is stopped or lacks a rejected change. The column is null then, and `was_complete` is
true. False would demand a snapshot.

Without the list of unchanged rows, the end of a snapshot would remove those rows. So while there is
such a list, the real position is in `snapshot_position`, and `position` has a *fallback*: the
snapshot's beginning, from which a sink that has lost the list writes every row. As soon as such a
sink moves `position`, `snapshot_position` no longer applies.

While changes are staged, `position` is held back too; see `mnc_postgres.staging`. Then
`snapshot_position` only shows `--verify` that the sink advances.
"""

from collections.abc import Mapping
from typing import Any

from mnc_client import Position

from mnc_postgres import legacy
from mnc_postgres.plan import Progress
from mnc_postgres.pool import Connection, fetch
from mnc_postgres.schema import Layout, Names, columns_of


def fallback_position(position: str, snapshot: int) -> str:
    """Return the position of a snapshot's beginning, in a form that no client yields."""
    return f"{snapshot}@{Position.parse(position).created_s}"


def position_before_rename(progress: Progress) -> str:
    """Return the position from which a sink reads all staged changes again."""
    return fallback_position(progress.position, progress.replaced_at - 1)


def staged_seq(row: Mapping[str, Any]) -> int:
    """Return up to which sequence number changes are staged, or 0, for `read_progress_row`."""
    is_staging = row.get("snapshot_position") and row["position"].count("@") == 1
    return Position.parse(row["snapshot_position"]).seq if is_staging else 0


async def read_progress_row(connection: Connection, layout: Layout) -> Mapping[str, Any]:
    """Return the row's columns, if there is a row, and `is_checked` for `checked_position`.

    If `complete` is withheld, it is returned as True, and so is `is_withheld`. `position` is the
    real one, and `has_fallback` is True if the column has another.
    """
    query = layout.names.fill("select to_jsonb(it.*) from {progress} as it")
    found = await fetch(connection, query) if layout.progress_columns else []
    row: dict[str, Any] = found[0][0] if found else {}
    if row.get("complete", False) is None and legacy.was_complete(row):
        row |= {"complete": True, "is_withheld": True}
    row["is_checked"] = legacy.is_checked(row)
    real = row.get("snapshot_position")
    if real and row["snapshot"] and row["position"] == fallback_position(real, row["snapshot"]):
        row |= {"position": real, "has_fallback": True}
    return row


async def withhold_complete(connection: Connection, names: Names) -> None:
    """Show that a table has stopped. Its next batch restores the column."""
    columns = await columns_of(connection, names.quoted["progress"])
    if {"position", "snapshot", "complete"} <= columns.keys():
        await names.run(connection, "update {progress} set complete = null where complete")
