"""A program that cancels `run_service` is left without connections to MongoDB."""

from functools import partial

import pytest
import trio
from pymongo.errors import InvalidOperation

from mnc.config import load_settings
from mnc.service import run, run_service
from mnc.service.drivers import build_drivers


@pytest.fixture
def deployment(deploy):
    return deploy()


async def test_a_cancelled_service_closes_its_mongodb_client(deployment, monkeypatch):
    """A client left open would keep its threads and connections until it is garbage collected."""
    alone = {"RAFT_CLUSTER_SIZE": "1", "HTTP_HOST": "127.0.0.1", "HTTP_PORT": "0"}
    settings = load_settings(deployment.settings | alone)
    drivers = build_drivers(settings)
    monkeypatch.setattr(run, "build_drivers", lambda _: drivers)
    async with trio.open_nursery() as nursery:
        running = await nursery.start(partial(run_service, settings, shutdown=trio.Event()))
        while running.readiness():  # noqa: ASYNC110 - readiness has no event
            await trio.sleep(0.05)
        nursery.cancel_scope.cancel()
    with pytest.raises(InvalidOperation, match="after close"):
        drivers.mongo.connection.client.admin.command("ping")
