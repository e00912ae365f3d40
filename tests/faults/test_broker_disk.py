"""A slow, stalled or full disk of nats-server delays events, but none is lost or duplicated."""

import os
import random

import pytest
from tests.injection.disk import slow_disk
from tests.support.soak import SOAK

from mnc.commands.embedded.servers import find_nats_server

FOREVER_S = 3600.0

# Each write waits for the disk, and does not only fill its cache.
SYNCED = "jetstream { sync_interval: always }"


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """Give the brokers of a test a disk that the test slows down."""
    folder = tmp_path / "disk"
    folder.mkdir()
    with slow_disk(folder, find_nats_server()) as disk:
        monkeypatch.setenv("PATH", f"{disk.program.parent}{os.pathsep}{os.environ['PATH']}")
        yield disk


@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 20, marks=SOAK)])
def test_a_slow_nats_disk_causes_no_loss_or_duplicates(deploy, disk, start_own_nats, seed, rounds):
    """The slow disk delays acknowledgements. While it stalls completely, mnc is not ready."""
    rng = random.Random(seed)
    deployment = deploy(nats_server=start_own_nats(extra_config=SYNCED), NATS_ACK_TIMEOUT_S="1")
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for number in range(1, rounds + 1):
            delay_s = rng.choice((0.01, 0.1, 0.7, 2.0))
            print(f"{number} of {rounds}: {delay_s:g} s a write")
            disk.set_delay(delay_s)
            connector.run_for(rng.uniform(1, 6))
            disk.set_delay(FOREVER_S)
            connector.wait_not_ready("has not been able to publish")
            disk.set_delay(0)
            connector.wait_ready(timeout_s=40)
            writer.wait_for_events(rng.randrange(20, 200))
    deployment.finish(writer.events)
    assert disk.writes > 0
    assert len(connector.log("service.started")) == 1


@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 20, marks=SOAK)])
@pytest.mark.short_timers("retries")
def test_a_full_nats_disk_is_reported_with_the_advice_to_restart_the_server(
    deploy, disk, start_own_nats, seed, rounds
):
    """Once space is freed and nats-server is restarted, every pending event is stored."""
    rng = random.Random(seed)
    server = start_own_nats()
    deployment = deploy(nats_server=server)
    connector = deployment.start_ready()
    with deployment.writer(seed=seed) as writer:
        for number in range(1, rounds + 1):
            writer.wait_for_events(rng.randrange(20, 200))
            print(f"{number} of {rounds}: the disk is full")
            disk.is_full = True
            connector.wait_not_ready("restart nats-server")
            assert "can't write to its disk" in deployment.run("check").stdout
            disk.is_full = False
            server.stop()
            server = start_own_nats(server.data_dir, port=server.port)
            connector.wait_ready(timeout_s=40)
    deployment.finish(writer.events)
    assert len(connector.log("service.started")) == 1
