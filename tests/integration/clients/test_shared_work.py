"""Consumers share a partitioned collection, and apply each document's changes in order."""

import random
import subprocess
from collections import defaultdict

import pytest
from tests.integration.clients.test_examples import IDS
from tests.support.consumers import install_example
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

_WORKERS = 4
_DOCUMENTS = 50
_TIMEOUT_S = {500: 60, 100_000: 1200}


@pytest.mark.parametrize("changes", [500, pytest.param(100_000, marks=SOAK)])
def test_workers_that_share_a_collection_apply_each_documents_changes_in_order(
    deploy, start_own_nats, tmp_path, changes
):
    """The order holds even if workers are killed, though their last changes may be repeated."""
    nats = start_own_nats()
    deployment = deploy(
        nats_server=nats,
        collections=["orders"],
        NATS_STREAM_NAME="cs",
        NATS_SUBJECT="{stream}.{collection}.{operation}.{partition:12}.{id}",
    )
    deployment.start_ready()
    example = install_example("python", tmp_path, "share_orders.py")
    workers, sizes = [], set()

    def start(worker):
        with (tmp_path / f"applied-{len(workers)}").open("wb") as file:
            command = [*example, nats.url, str(worker), str(_WORKERS)]
            workers.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file))

    rng = random.Random(1)
    restarted = {changes // 3: 0, changes // 2: 1}
    orders = deployment.db["orders"]
    orders.insert_many({"_id": number, "n": 0} for number in range(_DOCUMENTS))
    orders.insert_many([*({"_id": each} for each in IDS), {"_id": "large", "x": "x" * 1_200_000}])
    try:
        for worker in range(_WORKERS):
            start(worker)
        for number in range(changes):
            orders.update_one({"_id": rng.randrange(_DOCUMENTS)}, {"$inc": {"n": 1}})
            if number in restarted:
                workers[restarted[number]].kill()
                start(restarted[number])

        def tokens():
            found = defaultdict(list)
            for number in range(len(workers)):  # a worker's successor comes after it
                *lines, _ = (tmp_path / f"applied-{number}").read_text().split("\n")
                for line in lines:
                    subject, token, size = line.split()
                    sizes.add(int(size))
                    found[subject.rpartition(".")[2]].append(token)
            return found

        wait_until(
            lambda: len(set().union(*tokens().values())) == _DOCUMENTS + len(IDS) + 1 + changes,
            timeout_s=_TIMEOUT_S[changes],
            what="all changes",
        )
        assert all(each == sorted(each) for each in tokens().values())
        assert max(sizes) > 1_200_000
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
