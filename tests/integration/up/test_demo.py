"""The demo keeps writing sample changes through MongoDB failures, until it is cancelled."""

import random
from functools import partial

import trio
from structlog.testing import capture_logs
from tests.support.servers import failing

from mnc.commands.embedded.demo import write_demo


async def test_the_demo_keeps_writing_after_a_mongodb_outage(mongod, mongo_client, database):
    """Failed writes are logged, and sample documents appear once MongoDB accepts writes again."""
    users = mongo_client[database]["users"]
    write = partial(
        write_demo, mongod.database_uri(database), collections=["users"], rng=random.Random(1)
    )
    with trio.fail_after(60), capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            with failing(mongo_client, "insert", code=91, app="mnc up --demo"):
                nursery.start_soon(write)
                while not logs:  # noqa: ASYNC110 - there is no event to wait for
                    await trio.sleep(0.05)
            while users.count_documents({}) < 2:  # noqa: ASYNC110 - MongoDB must be polled
                await trio.sleep(0.05)
            nursery.cancel_scope.cancel()
    assert {line["event"] for line in logs} == {"demo.failed"}
