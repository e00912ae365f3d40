"""Reports on the views of `--view-schema` equal MongoDB's aggregations."""

from datetime import UTC, datetime, timedelta
from random import Random

from bson import Decimal128, ObjectId
from tests.support.sinks import TIMEOUT_S
from tests.support.waiting import wait_until

_REVENUE = {"$sum": {"$multiply": ["$items.price", "$items.quantity"]}}
_REPORTS = {
    "select address__city, sum(total) from orders group by 1": [
        {"$group": {"_id": "$address.city", "value": {"$sum": "$total"}}},
    ],
    """select products.category__name, sum(price * quantity) from orders__items as items
    join products on products._id = items.product group by 1""": [
        {"$unwind": "$items"},
        {
            "$lookup": {"from": "products", "localField": "items.product"}
            | {"foreignField": "_id", "as": "product"}
        },
        {"$group": {"_id": {"$first": "$product.category.name"}, "value": _REVENUE}},
    ],
    """select to_char(placed at time zone 'UTC', 'YYYY-MM'), sum(price * quantity) from orders
    join orders__items on _parent_id = orders._id where _position = 0 and paid group by 1""": [
        {"$unwind": {"path": "$items", "includeArrayIndex": "position"}},
        {"$match": {"position": 0, "paid": True}},
        {
            "$group": {"_id": {"$dateToString": {"date": "$placed", "format": "%Y-%m"}}}
            | {"value": _REVENUE}
        },
    ],
    """select code, sum(quantity * percent) from orders__items as items
    join orders__items__discounts as it on it._parent_id = items._row_id group by 1""": [
        {"$unwind": "$items"},
        {"$unwind": "$items.discounts"},
        {"$set": {"it": {"$multiply": ["$items.quantity", "$items.discounts.percent"]}}},
        {"$group": {"_id": "$items.discounts.code", "value": {"$sum": "$it"}}},
    ],
    """select value, max(address__geo__lat) from orders
    join orders__tags on _parent_id = _id group by 1""": [
        {"$unwind": "$tags"},
        {"$group": {"_id": "$tags", "value": {"$max": "$address.geo.lat"}}},
    ],
}


def _order(rng, products):
    def item():
        return {
            "_id": ObjectId(),
            "product": rng.choice(products),
            "quantity": rng.randrange(1, 5),
            "price": Decimal128(f"{rng.randrange(100)}.95"),
            "discounts": [{"code": it, "percent": rng.randrange(30)} for it in some("xyz")],
        }

    def some(values):
        return rng.sample(values, rng.randrange(3))

    return {
        "total": Decimal128(f"{rng.randrange(1000)}.05"),
        "paid": rng.random() < 0.8,
        "placed": datetime(2024, 1, 1, tzinfo=UTC) + timedelta(hours=rng.randrange(3000)),
        "address": {"city": rng.choice(["Bern", "Zürich"]), "geo": {"lat": rng.randrange(90) / 4}},
        "tags": some("abc"),
        "items": [item() for _ in range(rng.randrange(4))],
    }


def test_five_reports_equal_mongodbs_aggregations_after_a_takeover_and_a_replacement(make_world):
    """An analyst's own view survives both."""
    world, rng = make_world(collections=["orders", "products"], NATS_PAYLOAD="event"), Random(0)
    db, arguments = world.deployment.db, ("orders", "products", "--view-schema=analytics")
    products = [{"category": {"name": f"c{it % 3}"}} for it in range(9)]
    ids = db["products"].insert_many(products).inserted_ids
    db["orders"].insert_many({"total": Decimal128("1.5")} for _ in range(5))
    world.deployment.start_ready()
    first = world.sink(*arguments)
    first.wait_for("was created", times=2)
    standby = world.sink(*arguments)
    standby.wait_for("waiting until another sink", times=2)
    world.query("create view mine as select sum(total) from analytics.orders")
    db["orders"].insert_many(_order(rng, ids) for _ in range(300))
    world.wait_for_rows("select count(*) from orders", [(305,)])
    first.kill()
    db["orders"].update_one({"paid": True}, {"$set": {"total": "12"}})
    db["orders"].aggregate([{"$match": {"paid": {"$exists": True}}}, {"$out": "orders"}])
    world.wait_for_rows("select count(*) from orders", [(300,)])
    wait_until(
        lambda: world.query("select 1 from pg_attribute where attname = 'total__v_text'"),
        timeout_s=TIMEOUT_S,
        what="the variant",
    )
    world.wait_for_rows("select exists (table analytics.orders__items__discounts)", [(True,)])
    world.wait_for_rows("select exists (table analytics.orders__tags)", [(True,)])
    world.query(f"alter database {world.deployment.database} set search_path = analytics, public")
    for report, pipeline in _REPORTS.items():
        expected = {
            it["_id"]: it["value"].to_decimal()
            if isinstance(it["value"], Decimal128)
            else it["value"]
            for it in db["orders"].aggregate(pipeline)
        }
        assert len(expected) > 1
        assert dict(world.query(report)) == expected, report
    assert world.query("table mine") == world.query("select sum(total) from orders")
    assert world.sink("orders", "--verify", "--schema=public").exit_code() == 0
    assert "ERROR" not in first.said + standby.said
