"""`mnc check` and the service search sampled documents for the fields that the settings list."""

from mnc.model import Namespace
from mnc.mongo.filters.probes import find_fields


async def test_each_field_gets_its_own_answer_among_absent_and_invalid_ones(
    mongo, mongo_connection
):
    """One query asks for many fields, and MongoDB rejects all of it for one invalid path."""
    mongo.database.cars.insert_many([{"ssn": None}, {"parts": [{"sku": "a"}]}])
    expected = {
        **{f"absent{number}": False for number in range(100)},
        "ssn": True,
        "$price": None,
        "parts.name": False,
        "parts.sku": True,
    }
    cars = Namespace(mongo.database.name, "cars")
    assert await find_fields(mongo_connection, {cars: [*expected]}) == expected
