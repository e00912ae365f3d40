"""After an administrator has copied or moved the database, the views are right or reported."""

import re
import signal
from contextlib import closing
from unittest.mock import AsyncMock

import psycopg
import pytest
from mnc_postgres.errors import SetupError
from mnc_postgres.views import keeper, typed_rows
from tests.integration.sink.shop import Shop, shop
from tests.support.manual import code_blocks
from tests.support.postgres import running_postgres
from tests.support.sinks import TIMEOUT_S
from tests.support.soak import variants
from tests.support.waiting import wait_until

__all__ = ["shop"]

_PAGE = "back-up-copy-and-move-postgres.md"
_REBUILT = "the views lacked changes"
_MODES = "select distinct tgenabled from pg_trigger where tgname ~ '^mnc_'"


class _Move:
    """A sink that writes `orders` to an old server, and the manual's ways to a new server."""

    def __init__(self, world, old, new):
        self._world = world
        self._old = old
        self._new = new
        self._database = world.deployment.database
        self.orders = world.deployment.db["orders"]
        self.sink = None

    def run_sink(self, server, *options, **env):
        env = {"POSTGRES_URL": server.tenant_url(self._database)} | env
        return self._world.sink("orders", "--schema=sink", *options, **env)

    def start_sink(self, server, **env):
        if self.sink:
            assert self.sink.exit_code(signal.SIGTERM) == 0
        self.sink = self.run_sink(server, "--view-schema=analytics", **env)

    def wait_until_current(self, server):
        def wait_for(query, value):
            wait_until(
                lambda: server.query(query, self._database) == [(value,)],
                timeout_s=TIMEOUT_S,
                what=query,
            )

        total = sum(item["n"] for it in self.orders.find() for item in it["items"])
        wait_for("select sum(n) from analytics.orders__items", total)
        ((now,),) = server.query("select now()")
        wait_for(f"select views_until > '{now}' from sink.orders_progress", value=True)

    def _run(self, script):
        self._new.shell(
            script,
            OLD_URL=self._old.url(database=self._database),
            NEW_URL=self._new.url(database=self._database),
            OLD_BIN=self._old.programs,
            NEW_BIN=self._new.programs,
            OLD_DATA=self._old.data,
            NEW_DATA=self._new.data,
            PGPORTOLD=str(self._old.port),
            PGPORTNEW=str(self._new.port),
        )

    def _create_database(self):
        self._new.query(f"create database {self._database}")
        self._run(*code_blocks(_PAGE, "Back up, copy and move Postgres"))

    def dump(self):
        self._create_database()
        self._run(*code_blocks(_PAGE, "Dump and restore"))
        self.start_sink(self._new)

    def staging(self):
        self._create_database()
        self._run(*code_blocks(_PAGE, "Make a staging copy"))
        self.start_sink(self._new)

    def replica(self):
        hosts = f"127.0.0.1:{self._old.port},127.0.0.1:{self._new.port}"
        url = f"postgresql://tenant:secret@{hosts}/{self._database}"
        self.start_sink(self._old, POSTGRES_URL=url)
        self._new.stop()
        self._run('rm -r "$NEW_DATA"; pg_basebackup -R -N -c fast -d "$OLD_URL" -D "$NEW_DATA"')
        self.orders.update_many({}, {"$inc": {"items.0.n": 1}})  # the replica never gets this
        self.wait_until_current(self._old)
        self._old.crash()
        self._new.start()
        self._run(*code_blocks(_PAGE, "Promote a replica"))

    def pg_upgrade(self):
        self._old.stop()
        self._new.stop()
        self._new.initialize()
        self._run(*code_blocks(_PAGE, "Upgrade with pg_upgrade"))
        self._new.port = self._old.port
        self._new.start()

    def logical_replication(self):
        self._create_database()
        *preparations, end = code_blocks(_PAGE, "Move with logical replication")
        self._run("".join(preparations))
        self.orders.update_many({}, {"$set": {"items.0.n": 5, "late": 1}})
        self.sink.wait_for("has new columns")
        assert self.sink.exit_code(signal.SIGTERM) == 0
        self.sink = None
        self._run(end)
        self.start_sink(self._new)
        self.sink.wait_for(_REBUILT)


@pytest.mark.parametrize(
    "procedure", ["logical_replication", *variants("dump", "staging", "replica", "pg_upgrade")]
)
def test_the_manuals_procedures_keep_the_views_and_their_indexes(make_world, procedure):
    with running_postgres() as old, running_postgres() as new:
        world = make_world(own_postgres=old, collections=["orders"])
        database = world.deployment.database
        move = _Move(world, old, new)
        move.orders.insert_many({"_id": it, "items": [{"n": 1}, {"n": 2}]} for it in range(20))
        world.deployment.start_ready()
        move.start_sink(old)
        move.wait_until_current(old)
        world.query("create index mine on sink.mnc_typed_orders__items (n)")

        getattr(move, procedure)()

        move.orders.update_one({"_id": 0}, {"$push": {"items": {"n": 100}}})
        move.wait_until_current(new)
        assert move.run_sink(new, "--verify", "--every-row").exit_code() == 0
        plan = new.query("explain table analytics.orders__items", database)
        assert "on mnc_typed_orders__items " in str(plan)
        assert "ERROR" not in move.sink.said
        assert (_REBUILT in move.sink.said) == (procedure == "logical_replication")


@pytest.fixture
def copy_of(shop, postgres):
    """Return a function that dumps the shop with some options, and restores it as another shop."""
    with closing(Shop(postgres)) as copy:
        copy.db.execute("drop table orders, orders_progress")

        def make(options):
            script = f'pg_dump {options} "$OLD" | psql --set=ON_ERROR_STOP=1 "$NEW"'
            postgres.shell(script, OLD=shop.url, NEW=copy.url)
            copy.start()
            return copy

        yield make


def _write_without_triggers(shop, *documents, deleted=()):
    """Do what a subscription does, and then start a sink."""
    shop.db.execute("alter table orders disable trigger user")
    shop.write(*documents, deleted=deleted)
    shop.db.execute("alter table orders enable trigger user")
    shop.start()


@pytest.mark.parametrize(
    ("documents", "deleted"),
    [([{"_id": 1, "tags": ["b"]}], []), ([{"_id": 3}], []), ([], [1])],
    ids=["update", "insert", "delete"],
)
def test_a_new_writer_repairs_what_was_written_without_triggers(shop, caplog, documents, deleted):
    shop.keep({"_id": 1, "tags": ["a"]}, {"_id": 2})
    _write_without_triggers(shop, *documents, deleted=deleted)
    assert shop.check().losses
    shop.step()
    assert (shop.check().losses, _REBUILT in caplog.text) == ([], True)
    shop.keep()
    assert (shop.check().losses, shop.stored_views()) == ([], ["orders", "orders__tags"])


def test_an_update_before_the_comparison_does_not_hide_a_stale_array(shop):
    shop.keep({"_id": 1, "seen": 0, "tags": ["a"]})
    _write_without_triggers(shop, {"_id": 1, "seen": 0, "tags": ["b"]})
    shop.keep({"_id": 1, "seen": 1, "tags": ["b"]})
    assert shop.rows("orders__tags")[0]["value"] == "b"


def test_a_restart_converts_nothing_again_whatever_the_typed_rows_are_waiting_for(
    shop, caplog, monkeypatch
):
    monkeypatch.setattr(typed_rows, "_FILL_ROWS", 2)
    shop.db.execute("alter table orders add check (not document ? 'rejected')")
    shop.write({"rejected": 1}, *({"_id": it, "n": it, "tags": ["a"]} for it in range(5)))
    while shop.views.phase is not keeper.Phase.CURRENT:
        shop.start()
        shop.step()
    shop.db.execute("alter table mnc_typed_orders add constraint mine check (n < 9)")
    shop.write({"_id": 0, "n": 9})
    shop.db.execute("alter table mnc_typed_orders drop constraint mine")
    times = "select _synced_at from mnc_typed_orders where _id > 0 order by _id"
    before = shop.query(times)
    shop.start()
    shop.keep()
    assert (shop.query(times), _REBUILT in caplog.text) == (before, False)


@pytest.mark.parametrize("left_out", ["mnc_typed_orders*", "mnc_typed_*"])
def test_a_dump_without_the_typed_rows_gets_them_again(shop, copy_of, left_out):
    shop.keep({"_id": 1, "tags": ["a"]})
    copy = copy_of(f"--exclude-table-data='{left_out}'")
    copy.keep()
    assert (copy.rows(), copy.check().losses) == ([{"_id": 1}], [])
    assert copy.stored_views() == ["orders", "orders__tags"]


def _run_suggested_statement(shop, message):
    shop.db.execute(re.search("`(.*)`", message)[1])


def test_verify_finds_an_array_whose_typed_rows_a_dump_has_left_out(shop, copy_of):
    """The comparison at the sink's start doesn't read those rows."""
    shop.keep({"_id": 1, "tags": ["a"]})
    copy = copy_of("--exclude-table-data=mnc_typed_orders__tags")
    copy.keep()
    (loss,) = copy.check().losses
    _run_suggested_statement(copy, loss)
    copy.keep()
    assert (copy.rows("orders__tags"), copy.check().losses) == (shop.rows("orders__tags"), [])


def _copy_records(postgres, original, copy):
    (script,) = code_blocks(_PAGE, "If the views have no records")
    postgres.shell(script.replace("sink.", "public."), OLD_URL=original.url, NEW_URL=copy.url)


@pytest.mark.parametrize("remedy", ["copy the rows", "copy the missing rows", "drop the views"])
def test_views_without_records_are_reported_until_a_remedy_is_applied(
    shop, copy_of, postgres, remedy
):
    long_name = "x" * 70
    shop.keep({"_id": 1, "tags": ["a"], long_name: [1]})
    views = shop.stored_views()
    copy = copy_of("--schema-only")
    with pytest.raises(SetupError, match="has no record") as raised:
        copy.keep({"_id": 2, "tags": ["b"], long_name: [2]})
    assert all(f'"analytics"."{it}"' in str(raised.value) for it in views)
    assert copy.check().losses == [str(raised.value)]
    if remedy == "copy the missing rows":
        copy_of("--data-only --table=mnc_typed_states")
    if remedy == "drop the views":
        copy.db.execute(f"drop view {', '.join(f'analytics.{it}' for it in views)}")
    else:
        _copy_records(postgres, shop, copy)
    copy.keep()
    assert (copy.rows(), copy.stored_views(), copy.check()) == ([{"_id": 2}], views, ([], []))


def test_a_record_does_not_cover_a_view_of_the_same_name_in_another_schema(shop):
    shop.keep({"_id": 1})
    shop.start(view_schema="reports")
    shop.keep()
    shop.db.execute("delete from mnc_view_plans where view_schema = 'analytics'")
    (loss,) = shop.check().losses
    assert loss.startswith('no sink keeps "analytics"."orders", because')


def test_records_that_are_restored_beside_a_second_view_are_reported(shop, copy_of, postgres):
    shop.keep({"_id": 1, "tags": ["a"]})
    copy = copy_of("--schema-only")
    with pytest.MonkeyPatch.context() as patch:  # like 0.9.0, which adds `orders_`
        patch.setattr(keeper, "require_records", AsyncMock())
        copy.keep({"_id": 2, "tags": ["b"]})
    _copy_records(postgres, shop, copy)
    with pytest.raises(SetupError, match="records two views") as raised:
        copy.keep()
    assert copy.check().losses == [str(raised.value)]
    _run_suggested_statement(copy, str(raised.value))
    copy.keep()
    assert (copy.rows(), copy.check()) == ([{"_id": 2}], ([], []))
    assert copy.stored_views() == ["orders", "orders__tags"]


def test_a_converting_view_without_a_record_gets_no_successor(shop):
    """Its rows are right, but it would never get a new column."""
    shop.db.execute("revoke trigger on orders from tenant")
    shop.keep({"_id": 1})
    shop.db.execute("delete from mnc_view_plans")
    shop.start()
    with pytest.raises(SetupError, match="has no record"):
        shop.keep()
    losses, (note,) = shop.check()
    assert (losses, "has no record" in note) == ([], True)


def test_views_of_the_user_and_of_another_schemas_sink_need_no_record(shop):
    shop.keep({"_id": 1})
    shop.db.execute("""create view analytics.orders__paid as table mnc_typed_orders;
    create view analytics.orders__raw as table orders""")
    shop.start()
    shop.keep()
    assert shop.check() == ([], [])
    shop.start(home="other")
    shop.keep({"_id": 2})
    assert (shop.rows("orders_"), shop.check()) == ([{"_id": 2}], ([], []))


@pytest.mark.parametrize(
    "damage",
    [
        "update mnc_typed_orders__tags set _position = 7",
        "drop view analytics.orders; delete from mnc_typed_orders__tags",
        """update mnc_view_plans set plan = jsonb_insert(
            plan, '{columns, 99}', '["new", ["new"], "text"]'
        ) where view_name = 'orders'""",
    ],
    ids=["position", "array without the documents' view", "plan that is ahead of its view"],
)
def test_verify_fails_for_any_view_that_differs(shop, damage):
    shop.keep({"_id": 1, "tags": ["a"]})
    shop.db.execute(damage)
    assert len(shop.check().losses) == 1


def test_triggers_only_fire_for_a_subscription_if_the_sink_needs_that(shop, postgres):
    """Version 0.9.0 made them ENABLE ALWAYS, and a publication may prevent typed rows by now."""
    shop.keep({"_id": 1})
    assert shop.query(_MODES) == [("O",)]
    for (name,) in shop.query("select tgname from pg_trigger where tgname ~ '^mnc_'"):
        shop.db.execute(f"alter table orders enable always trigger {name}")
    postgres.query("create publication everything for all tables", shop.db.info.dbname)
    shop.start()
    shop.keep({"_id": 2, "new": 1})
    assert shop.query(_MODES) == [("O",)]


@pytest.mark.parametrize("obstacle", ["publication", "privilege", "report"])
def test_a_repeated_attempt_never_waits_for_a_vacuum(shop, postgres, monkeypatch, obstacle):
    """Postgres cancels an autovacuum for which another session has waited for a second."""
    monkeypatch.setattr(keeper, "_STORE_AGAIN_S", 0)
    if obstacle == "privilege":
        shop.db.execute("revoke trigger on orders from tenant")
    else:
        shop.keep({"_id": 1})
    with psycopg.connect(shop.url) as report, psycopg.connect(shop.url) as vacuum:
        if obstacle == "publication":
            postgres.query("create publication everything for all tables", shop.db.info.dbname)
        elif obstacle == "report":
            report.execute("table analytics.orders")
        shop.write({"_id": 2, "new": 1})
        shop.step()
        vacuum.execute("lock table orders in share update exclusive mode")
        with monkeypatch.context() as patch:
            patch.delattr(typed_rows.TypedRows, "hold_off_vacuum")
            shop.keep()
    postgres.query("drop publication if exists everything", shop.db.info.dbname)
    shop.db.execute("grant trigger on orders to tenant")
    shop.keep()
    assert (shop.stored_views(), shop.rows()[-1]) == (["orders"], {"_id": 2, "new": 1})
