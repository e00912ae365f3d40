"""The sink's tables converge, whatever constraints, indexes or triggers users add to them.

A change that Postgres rejects is *set aside* in a separate table and retried later. These tests
only need Postgres.
"""

import asyncio
import json
from contextlib import closing
from dataclasses import replace
from functools import partial
from random import Random
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
from mnc_client import Change, Publication
from mnc_postgres import schema
from mnc_postgres.errors import SetupError, explain, reason_to_wait
from mnc_postgres.plan import Progress, plan_batch
from mnc_postgres.pool import connect, fetch
from mnc_postgres.progress_row import withhold_complete
from mnc_postgres.table import MovedError, OutOfSyncError, Table
from nats.aio.msg import Msg
from tests.support.postgres import TENANT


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

    def run(self, method, *arguments):
        return self._runner.run(method(self._connection, *arguments))

    def start(self, role=None, table="users"):
        """Connect and read the progress, as a new process does."""
        if self._connection is not None:
            self._runner.run(self._connection.close())
        url = self._postgres.url(f"{role or TENANT}:secret", self._database)
        self._connection = connection = self._runner.run(connect(url))
        names = self._runner.run(schema.locate(connection, None, table, privilege="update"))
        layout = self._runner.run(
            schema.create(connection, names, "users", warn=self.warnings.append)
        )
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
    "a trigger": (_TRIGGER, "drop trigger rule on users"),
}


@pytest.mark.parametrize("culprit", _RULES)
def test_a_document_that_postgres_rejects_is_set_aside_and_retried_until_it_is_accepted(
    writer, culprit
):
    """The outdated version is removed, and the log names the violated rule but not the value."""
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
    """Psycopg raises OperationalError for such a value, just as for a lost connection."""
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
    """In a swap or a reimport, a row violates the constraint until the other row is changed."""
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
    """Neither row can be nulled or deleted to make room, and the swap may span two batches."""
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
    """Both remove or hide rows without an error, so nothing else would reveal them."""
    writer.query("create table parents (id text primary key)")
    writer.query("alter table users add plain text references parents")
    assert writer.run(schema.hazards, writer.table.names) == []
    writer.query("alter table users add parent text references parents on delete cascade")
    _as_guest(writer)
    writer.query("alter table users enable row level security")
    cascade, policy = writer.run(schema.hazards, writer.table.names)
    assert ("users_parent_fkey" in cascade, "row-level security" in policy) == (True, True)


@pytest.mark.parametrize("seed", range(3))
def test_a_table_converges_on_a_collection_with_the_same_unique_index(writer, seed):
    """A random workload mixes lost changes, snapshots, drops, restarts and rejected documents."""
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
    """Tables advance independently, so a parent may be deleted before its children."""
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
    """The document's existing row must survive both the rejection and the end of the snapshot."""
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
    """Deleting both rows would make room for the swap, but also fire the foreign key's action."""
    writer.write(("a", {"n": 1}), ("b", {"n": 2}))
    writer.query(_UNIQUE["not null"])
    writer.query(f"create table notes (id text references users on delete {action})")
    writer.query("insert into notes values ('a')")
    writer.write(("a", {"n": 2}), ("b", {"n": 1}))
    assert (writer.query("table notes"), writer.table.set_aside) == ([("a",)], 2)


def test_a_large_backlog_of_rejected_changes_is_retried_in_pages(writer):
    """Paging keeps the sink's memory use independent of the size of the backlog."""
    writer.query(_RULES["the index rule"][0])
    writer.write(*((str(key), {"n": "x", "text": "x" * 3_000_000}) for key in range(4)))
    writer.query("drop index rule")
    assert (writer.run(writer.table.retry), writer.table.set_aside) == (True, 1)


def test_a_snapshot_in_a_recreated_stream_discards_rejected_changes_from_the_old_stream(writer):
    """Old changes may have higher sequence numbers, so a retry could revive a deleted document.

    The sequence numbers of a recreated stream start at 1 again.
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
    """The older version doesn't know about pending retries, and may have deleted the document."""
    writer.query(_UNIQUE["not null"])
    writer.write("clear", ("a", {}))
    writer.query(f"{_DROP_COLUMN}; update users_progress set position = '9@1@1'")
    with pytest.raises(OutOfSyncError, match="earlier version"):
        writer.start()
    assert writer.query("select complete, set_aside from users_progress") == [(False, 0)]


def test_a_truncated_table_is_noticed_even_after_a_restart(writer):
    """A table emptied by ordinary delete events must not be mistaken for a truncated one."""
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
    """A row is stale if its sequence number is below the one at which the snapshot began.

    A recreated stream counts from 1 again, so the sink first resets the rows with higher numbers to
    0. The other rows aren't rewritten.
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
    """The drop event may have been purged, and the new events don't reveal that gap."""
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
    """If the collection had events that have since expired, the table's rows must stay."""
    publication = Publication("cs.users.>", last_event_seq, began_empty=True)
    plan = plan_batch([], Progress("9@1@1"), "users", publication)
    assert (plan.progress.complete, plan.remove_before > 0) == (is_complete, is_complete)


def test_a_snapshot_with_an_unreadable_document_removes_no_rows(writer):
    """The sink can't tell which row belongs to that document, so it marks the table incomplete.

    Removing the rows that the snapshot lacks could remove a document that still exists.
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
    """MongoDB emits no events for the documents of a renamed collection."""
    event = {"ns": {"db": "shop", "coll": "staging"}, "to": {"db": "shop", "coll": "users"}}
    rename = Change("rename", "clear", Msg(None, data=json.dumps(event).encode()), sequence=9)
    plan = plan_batch([rename], Progress("9@1@1", complete=True), collection, None)
    assert (plan.progress.complete, plan.remove_before) == (is_complete, 9 if is_complete else 0)


def test_a_sink_cannot_write_after_another_sink_has_taken_over_its_table(writer):
    """The old sink may not have noticed yet that it has lost its lock."""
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
    """The sink stores the document in the row's `original` column instead.

    If Postgres rejects that row too, the sink fails, and the error has the SQL that fixes the
    setup.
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
    """The sink must not treat the error as a transient outage or as one rejected document."""
    writer.query(mistake.format(role=_as_guest(writer)))
    with pytest.raises(psycopg.Error) as raised:
        writer.write(("a", {}))
    assert reason_to_wait(raised.value) is None
    assert text in explain(raised.value, "cs")


def test_an_old_progress_table_gets_new_columns_unless_it_may_be_logically_replicated(writer):
    """A new column would break replication to the subscribers.

    A table without a replica identity can't have working subscribers, so it is upgraded.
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


def test_a_table_later_in_the_search_path_is_used_only_if_the_sinks_role_may_write_to_it(writer):
    """A table of the same name may belong to the application or to another team."""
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


@pytest.mark.parametrize("kind", ["current", "guest", "json"])
def test_the_complete_column_is_null_while_a_table_is_stopped_or_has_a_rejected_change(
    writer, kind
):
    """The column becomes true again without a snapshot, even after a restart of the sink.

    The test also covers the table layouts of earlier versions.
    """
    role, complete = None, "select complete from users_progress"
    if kind == "guest":
        role = _as_guest(writer)
        writer.query("alter table users_progress add complete boolean")
    elif kind == "json":
        writer.query("alter table users drop original, alter document type json")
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
    """`$out` replaces a collection atomically, so readers must not see an empty table.

    In contrast, moving the collection to another database empties the table, as a drop does.
    """
    writer.write("clear", ("a", {}), ("b", {}))
    data = json.dumps({"to": {"db": database, "coll": "users"}}).encode()
    batch = [Change("rename", "clear", Msg(None, data=data), sequence=4)]
    publication = Publication("cs.users.>", database="shop")
    writer.run(writer.table.write, plan_batch(batch, writer.table.progress, "users", publication))
    assert writer.documents.keys() == set(meanwhile)
    writer.write("snapshot_begin", ("b", {"n": 2}), "snapshot_end")
    assert writer.documents == {"b": {"n": 2}}


def _replacement(documents):
    return ["rename", "snapshot_begin", *documents.items(), "snapshot_end"]


@pytest.mark.parametrize("rule", _UNIQUE)
@pytest.mark.parametrize("prefix", ["old", "new"])
def test_replacing_a_collection_swaps_all_rows_atomically_without_unique_violations(
    writer, rule, prefix
):
    """The 1,200 new documents reuse the old unique values, under new or reassigned ids."""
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
    """A random workload adds changes, gaps, drops, renames and restarts during the snapshots."""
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
    writer.write(("old", {}), ("same", {}))
    events = ["rename", "snapshot_begin", ("same", {}), ("new", {}), "none", ("later", {})]
    for first in range(0, len(events), batch_size):
        writer.write(*events[first : first + batch_size])
    writer.start()
    assert writer.documents.keys() == {"same", "new", "later"}
    assert (writer.table.progress.seq, writer.table.progress.complete) == (writer.seq, False)


def test_replacing_a_collection_applies_all_changes_except_those_that_postgres_rejects(writer):
    """An unchanged row isn't rewritten, because other tables may refer to it."""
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
    """A Postgres crash empties that table, which is unlogged to keep it out of replication."""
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
    """The sink deletes the old rows first, and logs the SQL that creates the staging table.

    Once an administrator has run that SQL, replacements are atomic.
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
    """The sink's own statements use each of the tested names."""
    writer.start(table=name)
    for table in name, f"{name}_progress":
        writer.query(f"alter table {table} add {name} int")
    writer.start(table=name)
    for number in range(2):
        writer.write(("a", {"n": number}))
    assert writer.query(f"select document from {name}") == [({"n": 1},)]


def test_an_unchanged_large_document_is_not_stored_again(writer):
    """Otherwise a nightly snapshot would double the table's size.

    A value that goes from 1 to 1.0 still counts as a change.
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
@pytest.mark.parametrize("kind", ["jsonb", "json"])
def test_a_snapshot_only_writes_the_rows_that_differ(writer, size, kind):
    """Unchanged rows stay untouched with any batch size, restarts and a duplicate end event."""
    if kind == "json":
        writer.query("alter table users drop original, alter document type json")
        writer.start()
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
    """A Postgres crash empties that list, which is unlogged to keep it out of replication."""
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
    """During a snapshot, the position stays at its start so that an older sink could replay it.

    A cancelled snapshot must not hold the position back forever. If the snapshot was only paused,
    its end still keeps the right rows.
    """
    writer.write(("a", {}), ("b", {}))
    writer.write("snapshot_begin", ("a", {}))
    for at_s, position in (30, "3@1"), (600, "3@1"), (700, "4@1@700"):
        writer.write(at_s=at_s)
        assert writer.query("select position from users_progress") == [(position,)]
    writer.write("snapshot_end", at_s=800)
    assert writer.documents == {"a": {}}


def test_a_sink_cannot_write_after_another_sink_has_taken_over_during_a_snapshot(writer):
    writer.write(("a", {}))
    writer.write("snapshot_begin")
    writer.query("update users_progress set snapshot_position = '9@1@1'")
    with pytest.raises(MovedError):
        writer.write(("b", {}))


def test_a_snapshot_rewrites_unchanged_rows_if_the_role_cannot_create_a_table_to_track_them(writer):
    """The sink logs the SQL that creates that table, and uses the table once it exists."""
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
    create = partial(schema.create, warn=writer.warnings.append), schema.Names("X", "t"), "t"
    with pytest.raises(SetupError, match="no schema X; check --schema"):
        writer.run(schema.find_existing, "X", "t")
    with pytest.raises(SetupError, match="no schema X") as raised:
        writer.run(*create)
    writer.query(str(raised.value).split("`")[1])
    assert writer.run(*create).columns


def test_the_complete_column_can_be_set_to_null_without_privileges_on_newer_columns(writer):
    """A role set up for an earlier version may have UPDATE on only the old progress columns."""
    writer.write("clear")
    writer.query(f"revoke update on users_progress from {TENANT}")
    writer.query(f"grant update (position, snapshot, complete) on users_progress to {TENANT}")
    writer.run(withhold_complete, writer.table.names)
    assert writer.query("select complete from users_progress") == [(None,)]


@pytest.mark.parametrize("kept", [0, 100])
def test_writing_a_batch_does_not_scan_deleted_rows_that_postgres_cannot_vacuum_yet(writer, kept):
    """A long transaction, such as a report, keeps dead rows in the table.

    The test also covers a table that is usually empty, like a queue.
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
    writer.start()
    writer.write(("a", {}))
    writer.query("insert into users values ('stray', '{}', 999999)")
    writer.write("snapshot_begin", ("a", {}), ("b", {}))
    writer.write("snapshot_end")
    assert writer.documents == {"a": {}, "b": {}}


def test_a_batch_within_a_snapshot_takes_one_round_trip(writer):
    writer.start()
    writer.write(("same", {}), ("changed", {}), ("gone", {}))
    writer.write("snapshot_begin")
    with patch.object(writer._connection, "execute", wraps=writer._connection.execute) as execute:
        writer.write(("same", {}), ("changed", {"n": 1}), ("new", {}))
    writer.write("snapshot_end")
    assert execute.call_count == 1
    assert dict(writer.query("select id, seq from users")) == {"same": 1, "changed": 6, "new": 7}
