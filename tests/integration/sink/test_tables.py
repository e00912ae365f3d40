"""The sink's tables converge, whatever constraints, indexes or triggers users add to them.

A change that Postgres rejects is *set aside* in a separate table and retried later. These tests
only need Postgres.
"""

import asyncio
import json
from contextlib import closing
from dataclasses import replace
from random import Random
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
from bson import Regex
from mnc_client import Change, Publication
from mnc_postgres import legacy, schema
from mnc_postgres.errors import SetupError, explain, reason_to_wait
from mnc_postgres.plan import Progress, plan_batch
from mnc_postgres.pool import connect, fetch
from mnc_postgres.progress_row import withhold_complete
from mnc_postgres.table import MovedError, OutOfSyncError, Table
from nats.aio.msg import Msg
from tests.support.postgres import TENANT

from mnc.encode.document_id import encode_document_id, to_key


class _Writer:
    """Writes batches to the table `users`, in a database of its own."""

    def __init__(self, postgres):
        self._postgres, self._database = postgres, f"test_{uuid4().hex[:12]}"
        postgres.query(f"create database {self._database} owner {TENANT}")
        self._runner, self._connection = asyncio.Runner(), None
        self.seq, self.warnings, self._is_copying = 0, [], False

    def query(self, statement):
        return self._postgres.query(statement, self._database)

    def new_role(self):
        role = f"role_{uuid4().hex[:12]}"
        self.query(f"create role {role} login password 'secret'")
        return role

    def can_read(self, role, table):
        """Return whether a role sees any row of a table."""
        with psycopg.connect(self._postgres.url(f"{role}:secret", self._database)) as connection:
            try:
                return bool(connection.execute(f"table {table}").fetchall())
            except psycopg.errors.InsufficientPrivilege:
                return False

    def run(self, method, *arguments):
        return self._runner.run(method(self._connection, *arguments))

    def start(self, role=None, table="users"):
        """Connect and read the progress, as a new process does."""
        if self._connection is not None:
            self._runner.run(self._connection.close())
        url = self._postgres.url(f"{role or TENANT}:secret", self._database)
        self._connection = connection = self._runner.run(connect(url))
        names = self._runner.run(schema.locate(connection, None, table, privilege="update"))
        self._runner.run(legacy.upgrade(connection, names, warn=self.warnings.append))
        layout = self._runner.run(schema.create(connection, names, "users"))
        self.table = Table(layout, "users", warn=self.warnings.append)
        self.run(self.table.load)

    def close(self):
        self._runner.run(self._connection.close())
        self._runner.close()

    def write(self, *changes, at_s=1):
        """Each change is an action, or a key and a document, which is None for a delete."""
        batch = [self._change(each) for each in changes]
        progress = replace(self.table.progress, position=f"{self.seq}@1@{at_s}")
        self.run(self.table.write, plan_batch(batch, progress, "users", None))

    def _change(self, change):
        self.seq += 1
        message = Msg(None, subject="cs.users.any.id")
        if change == "rename":
            message.data = b'{"to": {"coll": "users"}}'
            return Change("rename", "clear", message, sequence=self.seq)
        if isinstance(change, str):
            self._is_copying = change == "snapshot_begin"
            return Change("drop", change, message, sequence=self.seq)
        key, document = change
        operation = "read" if self._is_copying else "insert"
        message.headers = {"Mnc-Snapshot": ""} if self._is_copying else None
        if document is None:
            return Change("delete", "delete", message, key, sequence=self.seq)
        return Change(operation, "upsert", message, key, json.dumps(document).encode(), self.seq)

    def retry(self):
        while self.run(self.table.retry):
            pass

    @property
    def documents(self):
        return dict(self.query("select id, document from users where document is not null"))


@pytest.fixture
def writer(postgres):
    with closing(_Writer(postgres)) as writer:
        writer.start()
        yield writer


_TRIGGER = """
create function refuse() returns trigger language plpgsql as $$ begin
    if new.document->>'n' = 'SECRET' then raise 'no' using errcode = 'MY001'; end if;
    return new;
end $$;
create trigger rule before insert or update on users for each row execute function refuse()"""

_GENERATED = "alter table users add n {} generated always as ({}) stored {}"
_DROP_COLUMN = "alter table users drop n"

_RULES = {
    "the index rule": ("create index rule on users (((document->>'n')::int))", "drop index rule"),
    "the column n (Invalid": (_GENERATED.format("int", "(document->>'n')::int", ""), _DROP_COLUMN),
    "the column n (NotNull": (
        _GENERATED.format("text", "nullif(document->>'n', 'SECRET')", "not null"),
        _DROP_COLUMN,
    ),
    "the constraint rule (Check": (
        "alter table users add constraint rule check (coalesce(document->>'n', '') ~ '[0-9]')",
        "alter table users drop constraint rule",
    ),
    "the constraint users_n_fkey": (
        "create table known (n text primary key); insert into known values ('1'), ('2'), ('3');"
        + _GENERATED.format("text", "document->>'n'", "references known initially deferred"),
        "insert into known values ('SECRET')",
    ),
    "a trigger or a policy (InternalError": (  # how PostGIS rejects a location
        _TRIGGER.replace("MY001", "XX000"),
        "drop trigger rule on users",
    ),
    "a trigger": (_TRIGGER, "drop trigger rule on users"),
}


@pytest.mark.parametrize("culprit", _RULES)
def test_a_document_that_postgres_rejects_is_set_aside_and_retried_until_it_is_accepted(
    writer, culprit
):
    """An update violates a constraint or similar rule that a user added to the Postgres table.

    The sink saves the update in a retry table, removes the outdated document, and applies the other
    changes. The log names the rule but not the value. Once the rule is removed, a retry succeeds.
    """
    rule, remedy = _RULES[culprit]
    writer.write(("a", {"n": 1}))
    writer.query(rule)
    writer.write(("b", {"n": 2}), ("a", {"n": "SECRET"}), ("c", {"n": 3}))
    writer.retry()
    assert writer.documents == {"b": {"n": 2}, "c": {"n": 3}}
    assert writer.query("select set_aside from users_progress") == [(1,)]
    (warning,) = writer.warnings
    assert f"seq 3, which is rejected by {culprit}" in warning
    assert "SECRET" not in warning
    writer.query(remedy)
    writer.start()
    writer.retry()
    assert writer.documents == {"a": {"n": "SECRET"}, "b": {"n": 2}, "c": {"n": 3}}
    assert writer.query(
        "select set_aside, (select count(original) from users) from users_progress"
    ) == [(0, 0)]


def test_a_value_too_long_for_an_index_is_treated_as_a_rejected_document_not_an_outage(writer):
    """Psycopg raises OperationalError for an overlong index value, just as for a lost connection.

    The Postgres sink must save that one document for a later retry, and write the rest of the
    batch.
    """
    writer.query("create index rule on users ((document->>'n'))")
    writer.write(("a", {"n": Random(0).randbytes(4000).hex()}), ("b", {"n": "short"}))
    assert (writer.documents.keys(), writer.table.set_aside) == ({"b"}, 1)


_UNIQUE = {
    "index": "create unique index on users ((document->>'n'))",
    "not null": _GENERATED.format("text", "document->>'n'", "not null unique"),
    "deferred": _GENERATED.format("text", "document->>'n'", "unique initially deferred"),
}


@pytest.mark.parametrize("rule", _UNIQUE)
def test_a_unique_value_can_move_from_one_row_to_another_within_a_batch(writer, rule):
    """The Postgres sink applies a batch whose intermediate states violate a unique constraint.

    For example, two documents swap their values, or a new document takes the value of a deleted
    one.
    """
    writer.query(_UNIQUE[rule])
    writer.write(*((key, {"n": key}) for key in "abcd"))
    writer.write(("a", {"n": "b"}), ("b", {"n": "a"}), ("e", {"n": "c"}), ("c", None))
    assert {key: it["n"] for key, it in writer.documents.items()} == dict(
        zip("abde", "badc", strict=True)
    )
    writer.write("clear", ("f", {"n": "a"}), ("a", {"n": "d"}))
    assert writer.documents == {"f": {"n": "a"}, "a": {"n": "d"}}
    assert writer.warnings == []


@pytest.mark.parametrize("batches", [1, 2])
def test_two_rows_can_swap_unique_values_despite_not_null_and_foreign_key_constraints(
    writer, batches
):
    """Two documents swap values in a unique Postgres column, so either update alone is rejected.

    The constraints keep the sink from first clearing or deleting one of the rows. The swap must
    still succeed, even if the two updates arrive in separate batches.
    """
    writer.write(("a", {"n": 1}), ("b", {"n": 2}))
    writer.query(
        f"{_UNIQUE['not null']}; create table notes (id text references users);"
        "insert into notes values ('a'), ('b')"
    )
    swap = [("a", {"n": 2}), ("b", {"n": 1})]
    writer.write(*swap[batches - 1 :])
    if batches == 2:
        writer.write(swap[0])
        writer.retry()
    assert (writer.documents, writer.table.set_aside) == (dict(swap), 0)


def test_the_sink_warns_about_cascading_foreign_keys_and_row_level_security(writer):
    """Both features can remove or hide rows of the Postgres sink's table without any error."""
    writer.query("create table parents (id text primary key)")
    writer.query("alter table users add plain text references parents")
    assert writer.run(schema.hazards, writer.table.names) == []
    writer.query("alter table users add parent text references parents on delete cascade")
    _as_guest(writer)
    writer.query("alter table users enable row level security")
    cascade, policy = writer.run(schema.hazards, writer.table.names)
    assert ("users_parent_fkey" in cascade, "row-level security" in policy) == (True, True)
    writer.query("""create table mnc_set_aside_users (id text, reason text);
    alter table mnc_set_aside_users enable row level security""")
    assert "security on mnc_set_aside_users" in writer.run(schema.hazards, writer.table.names)[2]


_DENIALS = {
    "none": "select",
    "revocation": "revoke select on users from {}",
    "policy": "alter table users enable row level security",
}


@pytest.mark.parametrize("denial", _DENIALS)
@pytest.mark.parametrize("is_public", [False, True])
def test_only_readers_of_a_table_read_the_documents_that_wait_beside_it(writer, denial, is_public):
    """Default privileges apply to those tables, and a backup role depends on that."""
    reader = writer.new_role()
    grantee = "public" if is_public else reader
    writer.query(f"""grant select on users to {grantee}; {_DENIALS[denial].format(grantee)};
    alter default privileges for role {TENANT} grant select on tables to {grantee};
    alter table users add check (document ->> 'n' <> 'SECRET')""")
    expected = denial == "none"
    writer.write(("a", {"n": 1}))
    writer.write("snapshot_begin")
    assert writer.can_read(reader, "mnc_unchanged_users") == expected
    writer.write(("a", {"n": 1}), "snapshot_end", ("b", {"n": "SECRET"}))
    assert writer.can_read(reader, "mnc_set_aside_users") == expected
    writer.write(("b", None))
    writer.write("rename", "snapshot_begin", ("c", {"n": 2}))
    assert writer.can_read(reader, "mnc_staged_users") == expected
    writer.write("snapshot_end")
    assert writer.documents == {"c": {"n": 2}}


@pytest.mark.parametrize("denial", ["revocation", "policy"])
def test_a_retry_hides_the_rejected_documents_of_a_table_that_was_secured_later(writer, denial):
    reader = writer.new_role()
    writer.query("alter table users add check (document ->> 'n' <> 'SECRET')")
    writer.write(("a", {"n": "SECRET"}))
    writer.query(f"grant select on all tables in schema public to {reader}")
    writer.query(_DENIALS[denial].format(reader))
    writer.retry()
    assert (writer.can_read(reader, "mnc_set_aside_users"), writer.table.set_aside) == (False, 1)


@pytest.mark.parametrize("seed", range(3))
def test_a_table_converges_on_a_collection_with_the_same_unique_index(writer, seed):
    """The Postgres table and the simulated collection both require one field to be unique.

    A random workload mixes lost events, snapshots, drops and sink restarts. After each round, the
    table must equal the collection, except for the documents that a check constraint rejects.
    """
    rng, collection, events = Random(seed), {}, []
    writer.query(list(_UNIQUE.values())[seed % len(_UNIQUE)])
    writer.query("alter table users add check (not document ? 'odd')")

    def change():
        key, document = str(rng.randrange(12)), {"n": rng.randrange(14)}
        if rng.random() < 0.2:
            collection.pop(key, None)
            return [(key, None)]
        if any(it["n"] == document["n"] for it in collection.values()):
            return []
        collection[key] = document | ({"odd": 1} if rng.random() < 0.15 else {})
        return [(key, collection[key])]

    for _ in range(12):
        events += [event for _ in range(15) for event in change()]
        if rng.random() < 0.3:
            for _ in range(10):
                change()  # lost, and repaired by the snapshot
            events += ["snapshot_begin", *collection.items(), "snapshot_end"]
        elif rng.random() < 0.2:
            collection.clear()
            events.append("clear")
        while events:
            size = rng.randrange(1, 10)
            writer.write(*events[:size])
            del events[:size]
            if rng.random() < 0.1:
                writer.start()
        if writer.table.set_aside:
            writer.retry()
        fitting = {key: it for key, it in collection.items() if "odd" not in it}
        assert writer.documents == fitting
        assert writer.table.set_aside == len(collection) - len(fitting)


@pytest.mark.parametrize("removal", [("a", None), "clear"])
def test_a_rejected_delete_is_retried(writer, removal):
    """A foreign key blocks the Postgres sink's delete until the referring row is gone.

    Tables are replicated independently, so a parent's delete can arrive before those of its
    children.
    """
    writer.write(("a", {}), ("b", {}))
    writer.query("create table notes (id text references users); insert into notes values ('a')")
    writer.write(removal, ("b", None), ("c", {}))
    writer.retry()
    assert (writer.documents.keys(), writer.table.set_aside) == ({"a", "c"}, 1)
    assert "the constraint notes_id_fkey" in writer.warnings[0]
    writer.query("delete from notes")
    writer.retry()
    assert (writer.documents.keys(), writer.table.set_aside) == ({"c"}, 0)


def test_a_rejected_document_does_not_trigger_a_cascading_delete_in_other_tables(writer):
    """During a snapshot, Postgres rejects the new version of a row that another table refers to.

    The sink must not delete the outdated row, either then or in the cleanup at the snapshot's end,
    because `on delete cascade` would delete the other table's row too.
    """
    writer.write(("a", {"n": 1}))
    writer.query(
        f"{_UNIQUE['not null']}; create table notes (id text references users on delete cascade);"
        "insert into notes values ('a')"
    )
    writer.write("snapshot_begin", ("a", {}))
    writer.write("snapshot_end")
    assert (writer.query("table notes"), writer.table.set_aside) == ([("a",)], 1)


@pytest.mark.parametrize("action", ["cascade", "set null"])
def test_a_swap_of_unique_values_changes_nothing_in_other_tables(writer, action):
    """Two documents swap values in a unique Postgres column, so either update alone is rejected.

    The sink could delete and reinsert both rows, but that would fire another table's `on delete
    cascade` or `set null`. So the sink saves both updates for a later retry instead.
    """
    writer.write(("a", {"n": 1}), ("b", {"n": 2}))
    writer.query(_UNIQUE["not null"])
    writer.query(f"create table notes (id text references users on delete {action})")
    writer.query("insert into notes values ('a')")
    writer.write(("a", {"n": 2}), ("b", {"n": 1}))
    assert (writer.query("table notes"), writer.table.set_aside) == ([("a",)], 2)


def test_a_large_backlog_of_rejected_changes_is_retried_in_pages(writer):
    """The Postgres sink retries the changes that Postgres rejected a few megabytes at a time.

    Its memory use is therefore independent of how many changes are waiting.
    """
    writer.query(_RULES["the index rule"][0])
    writer.write(*((str(key), {"n": "x", "text": "x" * 3_000_000}) for key in range(4)))
    writer.query("drop index rule")
    assert (writer.run(writer.table.retry), writer.table.set_aside) == (True, 1)


def test_a_snapshot_in_a_recreated_stream_discards_rejected_changes_from_the_old_stream(writer):
    """The Postgres sink keeps changes that Postgres rejected for a retry, until a snapshot ends.

    A recreated stream counts from 1 again, so a change from the old stream can look newer than the
    snapshot. The sink must discard it anyway, or a retry could bring back a deleted document.
    """
    writer.query(_RULES["the index rule"][0])
    writer.seq = 100
    writer.write(("a", {"n": "x"}))
    writer.run(writer.table.start_over)
    writer.seq = 0
    writer.write("snapshot_begin", ("b", {}), "snapshot_end")
    writer.query("drop index rule")
    writer.retry()
    assert writer.documents == {"b": {}}


def test_a_rejected_change_is_not_retried_after_an_older_sink_version_wrote_to_the_table(writer):
    """The Postgres sink saves a rejected change for a retry, and is then downgraded and upgraded.

    The older version ignores saved changes and may have deleted the document, which a retry would
    bring back. So the sink discards the change and marks the table as incomplete.
    """
    writer.query(_UNIQUE["not null"])
    writer.write("clear", ("a", {}))
    writer.query(f"{_DROP_COLUMN}; update users_progress set position = '9@1@1'")
    with pytest.raises(OutOfSyncError, match="earlier version"):
        writer.start()
    assert writer.query("select complete, set_aside from users_progress") == [(False, 0)]


def test_a_rejected_change_is_kept_if_the_progress_row_has_no_checked_position(writer):
    writer.query(_UNIQUE["not null"])
    writer.write("clear", ("a", {}))
    writer.query("update users_progress set checked_position = null")
    writer.start()
    assert (writer.table.set_aside, writer.table.progress.complete) == (1, True)


def test_a_truncated_table_is_noticed_even_after_a_restart(writer):
    """The Postgres sink detects a `TRUNCATE` of its table, both on a write and at startup.

    Neither `VACUUM FULL` nor delete events that empty the table may be mistaken for a truncation.
    """
    writer.write(("a", {}))
    writer.write(("a", None))
    writer.start()
    writer.write(("b", {}))
    writer.query("vacuum full users")
    writer.write(("c", {}))
    writer.query("truncate users")
    with pytest.raises(OutOfSyncError, match="truncated"):
        writer.write(("d", {}))
    with pytest.raises(OutOfSyncError, match="truncated"):
        writer.start()


def test_a_snapshot_removes_stale_rows_even_after_the_stream_was_recreated(
    writer,
):
    """At a snapshot's end, the Postgres sink deletes the rows that the snapshot didn't contain.

    It recognizes them by their stored stream sequence number, which is lower than the snapshot's. A
    recreated stream counts from 1 again, so the sink first resets any higher numbers to 0.
    """
    writer.write(*((key, {}) for key in "abcd"))
    writer.run(writer.table.start_over)
    writer.seq = 2
    writer.write("snapshot_begin")
    assert dict(writer.query("select id, seq from users")) == {"a": 1, "b": 2, "c": 0, "d": 0}
    writer.write(("d", {}), "snapshot_end")
    assert writer.documents.keys() == {"d"}


@pytest.mark.parametrize(
    ("link", "began_empty", "left"), [("0", True, "b"), ("0", False, "ab"), ("2", True, "ab")]
)
def test_the_first_event_of_a_recreated_collection_empties_the_table(
    writer, link, began_empty, left
):
    """A collection is dropped and recreated, but the Postgres sink never sees the drop event.

    The sink still deletes the old rows if the marker records that the collection began empty, and
    the event is marked as its first (`Mnc-Previous: 0`). If either sign is missing, the rows stay.
    """
    writer.write("clear", ("a", {}))
    message = Msg(None, subject="cs.users.insert.b", headers={"Mnc-Previous": link})
    batch = [Change("insert", "upsert", message, "b", b"{}", sequence=9)]
    progress = replace(writer.table.progress, position="9@1@1")
    publication = Publication("cs.users.>", began_empty=began_empty)
    writer.run(writer.table.write, plan_batch(batch, progress, "users", publication))
    assert writer.documents.keys() == set(left)


@pytest.mark.parametrize(("last_event_seq", "is_complete"), [(0, True), (5, False)])
def test_a_table_that_has_received_no_events_is_complete_only_if_none_were_ever_published(
    last_event_seq, is_complete
):
    """Finding no events in the stream doesn't always prove that a collection is still empty.

    The collection was empty when mnc began to capture it. If mnc has never published an event for
    it, the Postgres sink plans to empty the table and mark it as complete (it lacks no documents).
    If events were published but are no longer in the stream, the sink plans neither.
    """
    publication = Publication("cs.users.>", last_event_seq, began_empty=True)
    plan = plan_batch([], Progress("9@1@1"), "users", publication)
    assert (plan.progress.complete, plan.remove_before > 0) == (is_complete, is_complete)


def test_a_snapshot_with_an_unreadable_document_removes_no_rows(writer):
    """At a snapshot's end, the Postgres sink normally deletes the rows that the snapshot lacked.

    If one of the snapshot's messages can't be read, any of those rows could belong to that
    document. So the sink keeps them all, and marks the table as incomplete.
    """
    writer.write("clear", ("a", {}))
    writer.write("snapshot_begin", "unreadable", ("b", {}))
    writer.write("snapshot_end")
    assert writer.documents.keys() == {"a", "b"}
    assert writer.query("select complete from users_progress") == [(False,)]


@pytest.mark.parametrize(
    ("collection", "is_complete"), [("staging", True), ("users", False), ("shop.users", False)]
)
def test_a_rename_marks_the_table_of_the_target_collection_as_incomplete(collection, is_complete):
    """When `staging` is renamed to `users`, MongoDB emits no events for the moved documents.

    The Postgres table of `users` therefore lacks them until a snapshot. The table of `staging` is
    simply emptied.
    """
    event = {"ns": {"db": "shop", "coll": "staging"}, "to": {"db": "shop", "coll": "users"}}
    rename = Change("rename", "clear", Msg(None, data=json.dumps(event).encode()), sequence=9)
    plan = plan_batch([rename], Progress("9@1@1", complete=True), collection, None)
    assert (plan.progress.complete, plan.remove_before) == (is_complete, 9 if is_complete else 0)


def test_a_sink_cannot_write_after_another_sink_has_taken_over_its_table(writer):
    """A Postgres sink may not have noticed yet that it has lost its lock on a table.

    Each write therefore checks the saved position, and fails if another sink has moved it.
    """
    writer.write(("b", {}))
    writer.query("update users_progress set position = '9@1@1'")
    with pytest.raises(MovedError):
        writer.write(("a", {}), ("b", None))
    assert writer.documents == {"b": {}}


def _as_guest(writer):
    """Restart as a user who may only read and write the tables of format version 1."""
    role = writer.new_role()
    writer.query(
        "drop table users_progress;"
        "create table users_progress (position text not null, snapshot bigint not null);"
        f"grant select, insert, update, delete on users, users_progress to {role}"
    )
    writer.start(role)
    return role


def test_a_rejected_document_is_kept_as_text_if_the_sink_may_not_create_a_retry_table(writer):
    """The Postgres sink normally saves a document that Postgres rejects in a table for retries.

    Without the privilege to create that table, the sink stores the document in the text column
    `original` of its row. If that is rejected too, the error has the SQL that creates the table.
    """
    role = _as_guest(writer)
    assert "add current_until timestamptz" in writer.warnings[0]
    writer.query(_RULES["the index rule"][0])
    writer.write(("a", {"n": "x"}), ("b", {"n": 1}))
    assert writer.query("select id from users where original is not null") == [("a",)]
    writer.query("alter table users add check (document is not null) not valid")
    with pytest.raises(SetupError, match="grant CREATE on the schema") as raised:
        writer.write(("c", {"n": "x"}))
    _, create, _ = str(raised.value).split("`")
    writer.query(f"{create}; grant select, insert, update, delete on mnc_set_aside_users to {role}")
    writer.query(writer.warnings[0].partition("subscribers: ")[2])
    writer.start(role)
    writer.write(("c", {"n": "x"}))
    assert writer.query("select set_aside from users_progress") == [(1,)]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("revoke insert on users from {role}", "INSERT, UPDATE and DELETE on the tables"),
        ("create publication everything for all tables", "replica identity full"),
        ("alter table users drop constraint users_pkey", "must be the table's primary key"),
    ],
)
def test_a_misconfigured_table_raises_an_error_that_explains_the_fix(writer, mistake, text):
    """The sink lacks the INSERT privilege, or its table lacks a replica identity or a primary key.

    The sink must not treat the resulting error as a transient outage or as one invalid document.
    """
    writer.query(mistake.format(role=_as_guest(writer)))
    with pytest.raises(psycopg.Error) as raised:
        writer.write(("a", {}))
    assert reason_to_wait(raised.value) is None
    assert text in explain(raised.value, "cs")


def test_an_old_progress_table_gets_new_columns_unless_it_may_be_logically_replicated(writer):
    """An upgraded sink adds columns to `users_progress` only if that can't break a subscriber.

    The Postgres sink saves its position in that table, which here is published for logical
    replication. Without a replica identity, Postgres rejects the table's updates, so replication
    can't be working and the sink adds the columns. With a replica identity, the sink keeps the old
    columns and logs a warning.
    """
    old = (
        "drop table users_progress; create table users_progress"
        " (position text not null, snapshot bigint not null, complete boolean);"
        "insert into users_progress values ('7@1@1', 3, true);"
        f"alter table users_progress owner to {TENANT};"
    )
    writer.query(f"{old} create publication everything for all tables")
    writer.seq = 7
    writer.start()
    writer.write(("a", {}))
    stored = "select snapshot, complete, extract(epoch from current_until) from users_progress"
    assert (writer.query(stored), writer.warnings) == ([(3, True, 1)], [])
    writer.query(f"{old} alter table users_progress replica identity full")
    writer.start()
    writer.write(("b", {}))
    assert writer.query("table users_progress") == [("9@1@1", 3, True)]
    assert "first on any subscribers" in writer.warnings[0]


_AS_JSON = "alter table users drop original, alter document type json, alter document set not null"


def test_a_json_table_is_converted_with_every_row_and_its_position(writer):
    """The ids are bucket keys if mnc kept a bucket. The user's indexes remain."""
    ids = ["a@b.c", "42", "x:=3A%==", "é(", {"k": [1, Regex("^=")], "l": {}}, b"\0", -2.5, 7, "a"]
    tokens = [encode_document_id(it) for it in ids]
    documents = [{"text": "a\0"}, {"text": "a\\u0000"}, {"text": "\\\0\0"}, {"n": 1.0}, {}]
    rows = {token: documents[index % 5] for index, token in enumerate(tokens)}
    writer.write("clear", *((to_key(token), {}) for token in tokens), ("d:(k=40)", {}))
    writer.query(f"{_AS_JSON}; create index mine on users (seq)")
    for token, document in rows.items():
        text = json.dumps(document)
        writer.query(f"update users set document = '{text}' where id = '{to_key(token)}'")
    before, sequences = writer.table.progress, writer.query("select seq from users order by 1")
    writer.start()
    exact = "select id, coalesce(original::json, document::json) from users"
    assert dict(writer.query(exact)) == rows | {"d:(k=40)": {}}
    assert writer.query("select seq from users order by 1") == sequences
    assert writer.table.progress == before
    assert writer.query("select 1 from pg_indexes where indexname = 'mine'")
    stored = "select id, document::text, original from users order by id"
    converted = writer.query(stored)
    writer.write(*rows.items())
    assert writer.query(stored) == converted  # the sink itself would have written the same


@pytest.mark.parametrize("waiting_in", ["set_aside", "unchanged", "staged"])
def test_unfinished_work_under_a_bucket_key_survives_the_conversion(writer, waiting_in):
    key, expected = to_key("a@b"), {"n": 1}
    writer.write("clear", (key, expected))
    if waiting_in == "set_aside":
        writer.query("alter table users add constraint rule check (seq <> 3 or document is null)")
        writer.write((key, expected := {"n": 2}))
        writer.query("alter table users drop constraint rule; delete from users")
        writer.query("update users_progress set has_rows = false")
    else:
        writer.write(*["rename"] * (waiting_in == "staged"), "snapshot_begin")
        writer.write((key, expected))
    writer.query(_AS_JSON)
    writer.start()
    if waiting_in == "set_aside":
        writer.retry()
    else:
        writer.write("snapshot_end")
    assert (writer.documents, writer.table.progress.complete) == ({"a@b": expected}, True)


def test_the_conversion_does_not_take_a_running_snapshot_for_a_complete_table(writer):
    writer.write("snapshot_begin", ("a", {}))
    writer.query(f"{_AS_JSON}; update users_progress set complete = null, was_complete = null")
    for _ in range(2):
        writer.start()
        assert writer.table.progress.complete is None
        writer.write(("b", {}))
    writer.write("snapshot_end")
    assert writer.query("select complete from users_progress") == [(True,)]


def test_a_report_on_the_progress_table_does_not_delay_an_upgrade(writer, postgres):
    """The sink works without a new column, and adds that column at its next start."""
    ((database,),) = writer.query("select current_database()")
    writer.query("alter table users_progress drop views_until")
    writer.query(f"alter database {database} set lock_timeout = '50ms'")
    with psycopg.connect(postgres.url(database=database)) as report:
        report.execute("table users_progress")
        writer.start()
        writer.write(("a", {}))
    assert (writer.documents, "add views_until" in writer.warnings[0]) == ({"a": {}}, True)
    writer.start()
    assert writer.query("select views_until from users_progress") == [(None,)]


def test_a_converted_table_that_stops_before_its_first_write_is_still_complete(writer):
    writer.write("clear")
    writer.query(f"{_AS_JSON}; update users_progress set was_complete = null")
    writer.start()
    writer.run(withhold_complete, writer.table.names)
    writer.start()
    assert writer.table.progress.complete is True


@pytest.mark.parametrize(
    ("obstacle", "message", "remedy"),
    [
        (
            "create view report as select document ->> 'n' from users",
            "view report depends on .* Drop what depends",
            "drop view report",
        ),
        (
            "alter table users add n text generated always as (document ->> 'n') stored",
            '"n".* Drop what depends',
            _DROP_COLUMN,
        ),
        (
            "insert into users values ('a@b', '{}', 0)",
            "delete the row with the lower seq",
            "delete from users where seq = 0",
        ),
        (
            """insert into users values ('c', '["SECRET", "\\ud800"]', 0)""",
            "Correct the cause",
            "delete from users where seq = 0",
        ),
        ("create publication everything for all tables", "first on any subscribers", None),
        (
            f"alter table users owner to current_user; grant all on users to {TENANT}",
            "as the table's owner",
            None,
        ),
    ],
)
def test_a_json_table_that_cannot_be_converted_stays_unchanged_until_the_remedy(
    writer, obstacle, message, remedy
):
    """Without a `remedy`, the owner runs the transaction in the error message."""
    writer.write("clear", (to_key("a@b"), {"n": 1}))
    writer.query(f"{_AS_JSON}; {obstacle}")
    before = writer.query("select users::text from users")
    with pytest.raises(SetupError, match=message) as raised:
        writer.start()
    assert "SECRET" not in str(raised.value)
    assert writer.query("select users::text from users") == before
    writer.query(remedy or str(raised.value).partition("subscribers: ")[2])
    writer.start()
    writer.write(("b", {}))
    assert writer.documents == {"a@b": {"n": 1}, "b": {}}


def test_a_table_later_in_the_search_path_is_used_only_if_the_sinks_role_may_write_to_it(writer):
    """`public.users` exists, but the role's own schema comes first in Postgres' `search_path`.

    If the sink's role may write to `public.users`, the sink uses it. Otherwise that table probably
    belongs to someone else, and the sink creates `users` in its own schema.
    """
    guest, other = _as_guest(writer), writer.new_role()
    writer.query(f"create schema authorization {guest}; create schema authorization {other}")
    for role in guest, other:
        writer.start(role)
        writer.write((role, {}))
    assert writer.documents.keys() == {guest}
    assert writer.query(f"select id from {other}.users") == [(other,)]


@pytest.mark.parametrize("moved", ["users", "users_progress", "users users_progress"])
def test_the_sink_finds_its_tables_in_any_schema_on_the_search_path(writer, moved):
    """An administrator may have moved some of the tables to the schema that analysts use."""
    writer.query(f"drop table users, users_progress; create schema authorization {TENANT}")
    writer.start()
    writer.query(f"alter table {TENANT}.users add check (not document ? 'odd')")
    writer.write("clear", ("a", {}), ("b", {"odd": 1}))
    before = writer.table.progress
    for name in moved.split():
        writer.query(f"alter table {TENANT}.{name} set schema public")
    writer.start()
    assert (writer.table.progress, writer.table.set_aside) == (before, 1)


@pytest.mark.parametrize("kind", ["current", "guest"])
def test_the_complete_column_is_null_while_a_table_is_stopped_or_has_a_rejected_change(
    writer, kind
):
    """Alerts read `users_progress.complete` to learn whether the Postgres table has all documents.

    The sink sets it to null while replication has stopped or a change that Postgres rejected awaits
    a retry. Afterwards the value returns to true without a snapshot, even across a restart. The
    test also covers a progress table without `was_complete`.
    """
    role, complete = None, "select complete from users_progress"
    if kind == "guest":
        role = _as_guest(writer)
        writer.query("alter table users_progress add complete boolean")
    writer.query(_RULES["the index rule"][0])
    writer.start(role)
    writer.write("clear", ("a", {"n": "x"}))
    writer.start(role)
    writer.write(("b", {}))
    assert (writer.query(complete), writer.table.progress.complete) == ([(None,)], True)
    writer.write(("a", {"n": 1}))
    assert writer.query(complete) == [(True,)]
    writer.run(withhold_complete, writer.table.names)
    writer.start(role)
    assert writer.query(complete) == [(None,)]
    writer.write()
    assert writer.query(complete) == [(True,)]


@pytest.mark.parametrize(("database", "meanwhile"), [("shop", "ab"), ("archive", "")])
def test_the_table_of_a_replaced_collection_keeps_its_old_rows_until_the_snapshot_ends(
    writer, database, meanwhile
):
    """`$out` replaces a collection atomically, so its Postgres table must never appear empty.

    The sink keeps the old rows until a snapshot has delivered the new documents. In contrast,
    moving the collection to another database empties the table at once, as a drop does.
    """
    writer.write("clear", ("a", {}), ("b", {}))
    data = json.dumps({"to": {"db": database, "coll": "users"}}).encode()
    batch = [Change("rename", "clear", Msg(None, data=data), sequence=4)]
    publication = Publication("cs.users.>", database="shop")
    writer.run(writer.table.write, plan_batch(batch, writer.table.progress, "users", publication))
    assert writer.documents.keys() == set(meanwhile)
    writer.write("snapshot_begin", ("b", {"n": 2}), "snapshot_end")
    assert writer.documents == {"b": {"n": 2}}


@pytest.mark.parametrize("old_rows", [[], [("a", {"edition": 1})]])
@pytest.mark.parametrize("batch_size", [1, 9])
def test_a_snapshot_that_began_before_a_replacement_does_not_complete_the_table(
    writer, old_rows, batch_size
):
    """That snapshot continues in the new collection, after the ids that it has already passed."""
    new = {key: {"edition": 2} for key in "ab"}
    events = ["snapshot_begin", *old_rows, "rename", ("b", new["b"]), "snapshot_end"]
    for first in range(0, len(events), batch_size):
        writer.write(*events[first : first + batch_size])
        writer.start()
    assert writer.query("select complete from users_progress") == [(False,)]
    writer.write("snapshot_begin", *new.items(), "snapshot_end")
    assert (writer.documents, writer.table.progress.complete) == (new, True)


def test_an_older_bookmark_does_not_count_the_rename_as_a_snapshot(writer):
    """Version 0.6.0 stored the rename's sequence number as the beginning of a snapshot."""
    writer.write(("a", {}))
    writer.write("rename")
    writer.query("update mnc_staged_users set document = '2 2@1@1'")
    writer.start()
    writer.write("snapshot_end")
    assert (writer.documents, writer.table.progress.complete) == ({"a": {}}, False)


def test_changes_are_still_applied_if_no_snapshot_follows_a_replacement(writer):
    """With `MONGO_SNAPSHOT=initial`, mnc 0.6.0 sends none, so the sink must not wait forever."""
    writer.write("clear", ("old", {}))
    writer.write("rename")
    writer.write(("new", {}))
    assert (writer.documents, writer.table.progress.complete) == ({"new": {}}, False)


def _replacement(documents):
    return ["rename", "snapshot_begin", *documents.items(), "snapshot_end"]


@pytest.mark.parametrize("rule", _UNIQUE)
@pytest.mark.parametrize("prefix", ["old", "new"])
def test_replacing_a_collection_swaps_all_rows_atomically_without_unique_violations(
    writer, rule, prefix
):
    """When `$out` replaces a collection, the Postgres sink switches all rows at once.

    The 1,200 new documents have the same unique values as the old ones, but under different ids.
    Writing them next to the old rows would violate the table's unique constraint.
    """
    old = {f"old{n}": {"n": n} for n in range(1200)}
    new = {f"{prefix}{n}": {"n": 1199 - n} for n in range(1200)}
    writer.query(_UNIQUE[rule])
    writer.write(*old.items())
    events = _replacement(new)
    writer.write(*events[:1100])
    assert writer.documents == old
    writer.write(*events[1100:])
    assert (writer.documents, writer.warnings) == (new, [])
    assert writer.query("table mnc_staged_users") == []


@pytest.mark.parametrize("seed", range(3))
def test_readers_never_see_a_partly_loaded_table_while_its_collection_is_replaced(writer, seed):
    """When `$out` replaces a collection, the Postgres sink reloads it from a snapshot.

    Queries must see all old rows or all new rows, never a mix. A random workload interrupts the
    snapshots with changes, unreadable messages, drops, further replacements and sink restarts.
    """
    rng, visible, steps = Random(seed), {"kept": {}}, []
    writer.query(_UNIQUE["index"])
    writer.write(*visible.items())
    for edition in range(25):
        keys = rng.sample("abcdefgh", 4)
        new = {key: {"n": n} for n, key in enumerate(keys)}
        events = [*_replacement(new)[:-1], (keys[0], None), ("late", {"edition": edition})]
        steps += [(event, visible) for event in events]
        match rng.choice(["end", "end", "gap", "drop", "rename"]):
            case "end":
                visible = {key: new[key] for key in keys[1:]} | dict(events[-1:])
                again = ["snapshot_end", "snapshot_begin", *visible.items(), "snapshot_end"]
                steps += [(event, visible) for event in again[: rng.choice([1, 4, 7])]]
            case "gap":
                steps += [("unreadable", visible), ("snapshot_end", visible)]
            case "drop":
                visible = {"a": {"n": 1}}
                steps += [("clear", {}), (("a", {"n": 1}), visible)]
    while writer.seq <= len(steps):
        batch = steps[writer.seq - 1 :][: rng.choice([1, 3, 5, 14])]
        writer.write(*(event for event, _ in batch))
        assert (writer.documents, writer.warnings) == (batch[-1][1], [])
        if rng.random() < 0.2:
            writer.start()
            assert writer.table.progress.seq == writer.seq


@pytest.mark.parametrize("batch_size", [1, 9])
def test_changes_are_still_applied_after_the_snapshot_of_a_replaced_collection_is_cancelled(
    writer, batch_size
):
    """When a collection is replaced, the Postgres sink holds back changes until its snapshot ends.

    A cancelled snapshot never ends, so the sink applies what it has received, continues with later
    changes, and marks the table as incomplete.
    """
    writer.write(("old", {}), ("same", {}))
    events = ["rename", "snapshot_begin", ("same", {}), ("new", {}), "none", ("later", {})]
    for first in range(0, len(events), batch_size):
        writer.write(*events[first : first + batch_size])
    writer.start()
    assert writer.documents.keys() == {"same", "new", "later"}
    assert (writer.table.progress.seq, writer.table.progress.complete) == (writer.seq, False)


def test_replacing_a_collection_applies_all_changes_except_those_that_postgres_rejects(writer):
    """When `$out` replaces a collection, the Postgres sink switches to the new documents.

    A foreign key blocks one delete, and a check constraint blocks one insert. Only those two
    changes are saved for a retry. An unchanged row isn't rewritten, because other tables may refer
    to it.
    """
    writer.write(("same", {}), ("held", {}), ("old", {"n": 1}))
    writer.query(
        f"{_UNIQUE['index']}; alter table users add check (not document ? 'odd');"
        "create table notes (id text references users); insert into notes values ('held'), ('same')"
    )
    writer.write(*_replacement({"same": {}, "new": {"n": 1}, "odd": {"odd": 1}})[:-1])
    writer.write("snapshot_end")
    assert writer.documents.keys() == {"same", "held", "new"}
    assert writer.query("select id from mnc_set_aside_users order by id") == [("held",), ("odd",)]
    assert writer.query("select seq from users where id = 'same'") == [(1,)]


@pytest.mark.parametrize("loss", ["truncate", "drop table"])
def test_the_sink_rereads_a_replaced_collection_if_its_staging_table_is_lost(writer, loss):
    """After `$out`, the Postgres sink collects the collection's new documents in a staging table.

    That table is unlogged, so a Postgres crash empties it. The sink must notice the loss, keep the
    old rows, and go back to its stream position from before the replacement.
    """
    writer.query("create publication everything for all tables")
    writer.write(("a", {}))
    writer.write("rename", "snapshot_begin", ("b", {}))
    assert writer.query("select count(*) from pg_publication_tables") == [(2,)]
    writer.query(f"{loss} mnc_staged_users")
    with pytest.raises(MovedError):
        writer.write("snapshot_end")
    writer.start()
    assert (writer.table.progress.seq, writer.documents) == (1, {"a": {}})


def test_a_role_that_cannot_create_a_staging_table_replaces_a_collection_non_atomically(writer):
    """After `$out`, the Postgres sink needs a staging table to switch to the new rows all at once.

    If it may not create one, the sink deletes the old rows first, and logs the SQL that creates the
    table. Once an administrator has run that SQL, replacements are atomic.
    """
    role = _as_guest(writer)
    writer.query(f"revoke temporary on database {writer._database} from public")
    writer.write(("a", {}))
    writer.write("rename", "snapshot_begin", ("b", {}))
    assert writer.documents.keys() == {"b"}
    writer.query(writer.warnings[-1].split("`")[1])
    writer.query(f"grant select, insert, update, delete on mnc_staged_users to {role}")
    writer.write("snapshot_end", "rename", "snapshot_begin", ("c", {}))
    writer.start(role)
    assert writer.documents.keys() == {"b"}
    writer.write("snapshot_end")
    assert writer.documents.keys() == {"c"}


@pytest.mark.parametrize("name", ["excluded", "present", "guard", "it"])
def test_table_and_column_names_do_not_clash_with_aliases_in_the_sinks_sql(writer, name):
    """A user's table or column may be named `guard`, like an alias in the Postgres sink's SQL."""
    writer.start(table=name)
    for table in name, f"{name}_progress":
        writer.query(f"alter table {table} add {name} int")
    writer.start(table=name)
    for number in range(2):
        writer.write(("a", {"n": number}))
    assert writer.query(f"select document from {name}") == [({"n": 1},)]


def test_an_unchanged_large_document_is_not_stored_again(writer):
    """The Postgres sink doesn't rewrite a document that a snapshot delivers unchanged.

    Otherwise a nightly snapshot would double the table's size on disk. A value that goes from 1 to
    1.0 still counts as a change.
    """
    document = {"n": 1, "text": Random(0).randbytes(20_000).hex() + "\0"}
    writer.write(("a", document))
    size = "select pg_relation_size(reltoastrelid) from pg_class where relname = 'users'"
    before = writer.query(size)
    writer.write("snapshot_begin", ("a", document), "snapshot_end")
    assert writer.query(size) == before
    writer.write(("a", document | {"n": 1.0}))
    assert writer.query("select document ->> 'n' from users") == [("1.0",)]


@pytest.mark.parametrize("size", [1, 2, 3, 20])
def test_a_snapshot_only_writes_the_rows_that_differ(writer, size):
    """The Postgres sink leaves a row untouched if a snapshot delivers the same document again.

    This holds for any batch size, across restarts, and if the snapshot's end event arrives twice.
    """
    writer.write(*((key, {"n": 1}) for key in "abcd"))
    versions = "select ctid, xmin, xmax, seq from users where id in ('a', 'd') order by id"
    before, copies = writer.query(versions), {"a": {"n": 1}, "b": {"n": 1.0}, "d": {"n": 1}}
    events = ["snapshot_begin", ("c", {"n": 1}), "snapshot_begin", *copies.items()]
    events += ["snapshot_end"] * 2
    for start in range(0, len(events), size):
        writer.write(*events[start : start + size])
        writer.start()
        assert writer.table.progress.seq == writer.seq
    assert (writer.documents, writer.query(versions)) == (copies, before)
    assert repr(writer.documents["b"]["n"]) == "1.0"
    assert not writer.query("table mnc_unchanged_users")


@pytest.mark.parametrize("loss", ["truncate", "drop table"])
def test_a_snapshot_is_applied_again_if_its_list_of_unchanged_rows_is_lost(writer, loss):
    """During a snapshot, the Postgres sink lists unchanged rows so as not to delete them as stale.

    The list is an unlogged table, which a Postgres crash empties. The sink must then reread the
    snapshot from its start instead of deleting those rows.
    """
    writer.query("create publication everything for all tables")
    writer.write(("a", {}), ("b", {}))
    writer.write("snapshot_begin", ("a", {}))
    assert writer.query("select count(*) from pg_publication_tables") == [(2,)]
    writer.query(f"{loss} mnc_unchanged_users")
    with pytest.raises(MovedError):
        writer.write("snapshot_end")
    writer.start()
    assert writer.table.progress.seq == 3
    writer.write(("a", {}))
    writer.write("snapshot_end")
    assert writer.documents == {"a": {}}


def test_the_saved_position_advances_again_when_a_snapshot_has_stalled_for_ten_minutes(writer):
    """A snapshot that never ends, such as a cancelled one, doesn't freeze the sink's position.

    During a snapshot, the Postgres sink keeps its saved position at the snapshot's start. After a
    downgrade, the older sink then rereads the whole snapshot, instead of deleting the unchanged
    rows that this version skipped. After ten minutes without progress, the position advances
    anyway. If the snapshot ends after that, unchanged rows still stay and stale rows are deleted.
    """
    writer.write(("a", {}), ("b", {}))
    writer.write("snapshot_begin", ("a", {}))
    for at_s, position in (30, "3@1"), (600, "3@1"), (700, "4@1@700"):
        writer.write(at_s=at_s)
        assert writer.query("select position from users_progress") == [(position,)]
    writer.write("snapshot_end", at_s=800)
    assert writer.documents == {"a": {}}


def test_a_sink_cannot_write_after_another_sink_has_taken_over_during_a_snapshot(writer):
    """A Postgres sink that was replaced during a snapshot can't overwrite its successor's rows.

    Each write fails if another sink has moved the table's saved position. During a snapshot, the
    column `position` stays at the snapshot's start and only `snapshot_position` advances, so a
    write must check that column too.
    """
    writer.write(("a", {}))
    writer.write("snapshot_begin")
    writer.query("update users_progress set snapshot_position = '9@1@1'")
    with pytest.raises(MovedError):
        writer.write(("b", {}))


def test_a_snapshot_rewrites_unchanged_rows_if_the_role_cannot_create_a_table_to_track_them(writer):
    """During a snapshot, the Postgres sink lists unchanged rows so as not to delete them as stale.

    Without a helper table for that list, the sink has to write every row. It logs the SQL that
    creates the helper table, and uses that table once it exists.
    """
    role = _as_guest(writer)
    writer.query(writer.warnings.pop().partition("subscribers: ")[2])
    writer.start(role)
    writer.write(("a", {}), ("b", {}))
    for _ in range(2):
        writer.write("snapshot_begin", ("a", {}))
        writer.write("snapshot_end")
        assert writer.query("select id, seq from users") == [("a", 4)]
        if writer.warnings:
            writer.query(writer.warnings.pop().split("`")[1])
            writer.query(f"grant select, insert, delete on mnc_unchanged_users to {role}")


def test_the_error_for_a_missing_schema_includes_the_sql_that_creates_it(writer):
    _as_guest(writer)
    create = schema.create, schema.Names("X", "t"), "t"
    with pytest.raises(SetupError, match="no schema X; check --schema"):
        writer.run(schema.find_existing, "X", "t")
    with pytest.raises(SetupError, match="no schema X") as raised:
        writer.run(*create)
    writer.query(str(raised.value).split("`")[1])
    assert writer.run(*create).columns


@pytest.mark.parametrize("kept", [0, 100])
def test_writing_a_batch_does_not_scan_deleted_rows_that_postgres_cannot_vacuum_yet(writer, kept):
    """A long transaction keeps thousands of deleted rows in the Postgres sink's table.

    Scanning them for each batch would slow replication down. The test also covers a table that is
    usually empty, like a queue.
    """
    keys = [f"{number:05}" for number in range(5000)]
    writer.write(*((key, {"text": "x" * 300}) for key in keys))

    def rows_read():
        counts = "pg_stat_get_xact_tuples_returned(unnest('{users,users_pkey}'::regclass[]))"
        return sum(count for (count,) in writer.run(fetch, f"select {counts}"))

    writer.run(psycopg.AsyncConnection.execute, "begin")
    writer.write(*((key, None) for key in keys[: len(keys) - kept]))
    before = rows_read()
    for key in "abcdefghijklmnopqrst":
        writer.write((key, {}))
        writer.write((key, None))
        writer.write()
    assert rows_read() - before < 4000


def test_a_snapshot_removes_a_stray_row_even_if_it_has_a_higher_sequence_number(writer):
    """Someone inserts a row with the stream sequence number 999999 into the Postgres sink's table.

    That number makes the row look newer than the next snapshot. The sink must still delete the row,
    because the snapshot has no such document.
    """
    writer.start()
    writer.write(("a", {}))
    writer.query("insert into users values ('stray', '{}', 999999)")
    writer.write("snapshot_begin", ("a", {}), ("b", {}))
    writer.write("snapshot_end")
    assert writer.documents == {"a": {}, "b": {}}


def test_a_batch_within_a_snapshot_takes_one_round_trip(writer):
    """The Postgres sink handles unchanged, changed and new documents in one `execute` call."""
    writer.start()
    writer.write(("same", {}), ("changed", {}), ("gone", {}))
    writer.write("snapshot_begin")
    with patch.object(writer._connection, "execute", wraps=writer._connection.execute) as execute:
        writer.write(("same", {}), ("changed", {"n": 1}), ("new", {}))
    writer.write("snapshot_end")
    assert execute.call_count == 1
    assert dict(writer.query("select id, seq from users")) == {"same": 1, "changed": 6, "new": 7}


def test_documents_with_a_nul_cause_only_one_warning(writer):
    """A warning for each document would bury the line that says that the table is complete."""
    for _ in range(2):
        writer.write(("a", {"text": "\0"}), ("b", {"text": "\0"}))
    assert len(writer.warnings) == 1


def test_a_snapshots_end_does_not_read_the_rejected_changes_once_for_each_stale_row(writer):
    """With NOT IN, Postgres does that as soon as the rejected changes exceed `work_mem`."""
    writer.query("alter table users add check (not document ? 'bad')")
    writer.write("clear", ("old", {}))
    writer.write("snapshot_begin", ("bad", {"bad": 1}))
    writer.query("insert into mnc_set_aside_users select generate_series(1, 9000), 999; analyze")
    writer.query("update users_progress set set_aside = 9001")
    role, plans = writer.new_role(), []
    writer.query(f"alter role {role} superuser")
    writer.start(role)

    async def log_plans(connection):
        connection.add_notice_handler(lambda it: plans.append(it.message_primary))
        await connection.execute(
            "load 'auto_explain'; set auto_explain.log_min_duration = 0;"
            "set auto_explain.log_level = notice; set work_mem = 64"
        )

    writer.run(log_plans)
    writer.write("snapshot_end")
    (plan,) = (it for it in plans if 'Text: delete from "public"."users" where' in it)
    assert ("(SubPlan" in plan, writer.documents) == (False, {})


def test_a_copy_without_the_changes_that_were_set_aside_is_read_again(writer):
    """The rejected change leaves no row, so the table would otherwise look complete."""
    writer.write("clear", ("a", {"n": 1}))
    writer.query("alter table users add check (document is not null and document ? 'n')")
    writer.write(("b", {}))
    writer.query("delete from mnc_set_aside_users")
    with pytest.raises(OutOfSyncError, match="doesn't have the changes that were set aside"):
        writer.start()
    writer.start()
    assert writer.table.progress == Progress()
