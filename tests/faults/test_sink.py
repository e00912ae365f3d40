"""A shop's twenty collections are replicated to Postgres while processes are killed."""

import signal
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random

import pytest
from bson import Decimal128, ObjectId
from tests.support.postgres import running_postgres
from tests.support.sinks import TIMEOUT_S
from tests.support.waiting import wait_until

_OTHERS = [f"stock_{number}" for number in range(18)]

_RULES = """
create unique index on customers ((document->>'email'));
create unique index on orders (mnc_numeric(document->'number'));
create index on orders (mnc_timestamptz(document->'placed'));
create index amounts on stock_0 (((document->>'amount')::int));
"""

_REPORT = """
select customers.country, to_char(placed at time zone 'UTC', 'YYYY-MM'), count(*), sum(total)
from analytics.orders join analytics.customers on customers._id = orders.customer
where paid group by 1, 2
"""

_SAME_REPORT = [
    {"$match": {"paid": True}},
    {"$lookup": {"from": "customers", "localField": "customer", "foreignField": "_id", "as": "c"}},
    {"$unwind": "$c"},
    {
        "$group": {
            "_id": ["$c.country", {"$dateToString": {"date": "$placed", "format": "%Y-%m"}}],
            "count": {"$sum": 1},
            "sum": {"$sum": "$total"},
        }
    },
]


class _Shop:
    def __init__(self, db, rng):
        self._db, self._rng, self._orders = db, rng, 0
        db.customers.create_index("email", unique=True)
        db.orders.create_index("number", unique=True)
        for number in range(30):
            self._register(f"user{number}@example.com")

    def _register(self, email):
        country = self._rng.choice(["CH", "DE", "FR"])
        self._db.customers.insert_one({"_id": ObjectId(), "email": email, "country": country})

    def trade(self, *, has_odd_stock=True):
        rng, customers = self._rng, self._db.customers
        first, second, leaving, *buyers = rng.sample(list(customers.find()), 20)
        for customer, email in (
            (first, "moving"),
            (second, first["email"]),
            (first, second["email"]),
        ):
            customers.update_one({"_id": customer["_id"]}, {"$set": {"email": email}})
        customers.delete_one({"_id": leaving["_id"]})
        self._register(leaving["email"])
        self._db.orders.insert_many(map(self._order, buyers))
        self._db.orders.update_many(
            {"number": {"$mod": [rng.randrange(3, 9), 0]}}, {"$set": {"paid": True}}
        )
        for name in _OTHERS:
            amount = "unknown" if has_odd_stock and rng.random() < 0.5 else rng.randrange(100)
            self._db[name].replace_one({"_id": rng.randrange(5)}, {"amount": amount}, upsert=True)

    def _order(self, customer):
        self._orders += 1
        return {
            "number": self._orders,
            "customer": customer["_id"],
            "placed": datetime(2024, 1, 1, tzinfo=UTC) + timedelta(hours=self._rng.randrange(2000)),
            "total": Decimal128(Decimal(self._rng.randrange(10_000)) / 100),
            "paid": self._rng.random() < 0.5,
        }


@pytest.mark.nightly
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(it, marks=pytest.mark.soak) for it in range(1, 6))]
)
def test_a_sales_report_is_the_same_in_postgres_and_mongodb_after_crashes(
    make_world, start_own_nats, tmp_path, seed
):
    """The Postgres sink copies 20 collections; it, Postgres and NATS are each killed twice.

    The same report is then computed in both databases. The tables have unique indexes and views
    with typed columns, and Postgres rejects some of the documents.
    """
    rng, nats = Random(seed), start_own_nats(tmp_path / "nats")
    with running_postgres() as postgres:
        world = make_world(
            own_postgres=postgres,
            nats_server=nats,
            collections=["orders"],
            MONGO_WATCH_COLLECTIONS="*",
        )
        db = world.deployment.db
        shop = _Shop(db, rng)
        shop.trade(has_odd_stock=False)
        world.deployment.start_ready()
        sink = world.monitored_sink("*", "--view-schema=analytics")
        sink.wait_for("the table is complete", times=20)
        sessions = "select count(*) from pg_stat_activity where application_name = 'mnc-postgres'"
        assert world.query(sessions) <= [(5,)]
        world.wait_for_rows("select exists (table analytics.orders)", [(True,)])
        world.query(_RULES)
        db.stock_0.insert_one({"_id": "odd", "amount": "unknown"})

        for victim in rng.sample(["sink", "postgres", "nats"] * 2, 6):
            shop.trade()
            ((orders,),) = world.query("select count(*) from orders")
            shop.trade()
            wait_until(
                lambda: world.query("select count(*) from orders") > [(orders,)],  # noqa: B023
                timeout_s=TIMEOUT_S,
                what="progress",
            )
            shop.trade()
            if victim == "sink":
                sink.kill()
                shop.trade()
                sink = world.monitored_sink("*", "--view-schema=analytics")
            elif victim == "postgres":
                postgres.crash()
                shop.trade()
                postgres.start()
            else:
                nats.kill()
                shop.trade()
                nats = start_own_nats(tmp_path / "nats", port=nats.port)

        for name in "customers", "orders", *_OTHERS:
            world.wait_until_equal(name)
        unfit = db.stock_0.count_documents({"amount": "unknown"})
        world.wait_for_rows("select set_aside from stock_0_progress", [(unfit,)])
        world.wait_for_rows("select set_aside from customers_progress", [(0,)])
        expected = {
            (*group["_id"], group["count"], group["sum"].to_decimal())
            for group in db.orders.aggregate(_SAME_REPORT)
        }
        assert len(expected) > 6
        wait_until(  # a view whose creation met a crash comes with the next attempt
            lambda: world.query(_REPORT) is not None, timeout_s=TIMEOUT_S, what="the views"
        )
        assert set(world.query(_REPORT)) == expected
        world.query("drop index amounts")
        world.wait_for_rows("select count(original) from stock_0", [(0,)])
        assert world.sink("*", "--verify", "--every-row").exit_code() == 0
        wait_until(lambda: sink.get("/readyz").is_success, timeout_s=TIMEOUT_S, what="readiness")
        assert sink.exit_code(signal.SIGTERM) == 0
