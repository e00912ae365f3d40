"""Events over NATS' `max_payload` are delivered once and in order, even across crashes."""

import hashlib
import json
import random

import nats
import pytest
from tests.support.asyncio_loop import run_asyncio
from tests.support.soak import SOAK

MIB = 1024 * 1024
ALMOST_16_MIB = 16 * MIB - 4096


def write_large(deployment, rng):
    """Write small and large documents to both collections; return the number of events."""
    for name in deployment.collections:
        collection = deployment.db[name]
        collection.insert_one({"_id": 0})
        size = rng.randrange(2 * MIB, 8 * MIB)
        collection.insert_one({"_id": 1, "large": rng.choice("xyz") * size})
        collection.replace_one({"_id": 1}, {"large": rng.choice("uvw") * (size // 2)})
        collection.insert_one({"_id": 2})
        collection.delete_many({})
    return 7 * len(deployment.collections)


def references(deployment):
    """Return the messages that refer to a payload, and the references."""
    for message in deployment.oracle.messages():
        if message.headers.get("Mnc-Payload") == "object-store":
            yield message, json.loads(message.payload)["payload"]


def check_payloads(deployment, *, at_least):
    """Assert that the official NATS client can fetch the event behind every reference."""
    found = list(references(deployment))

    async def read_all():
        client = await nats.connect(deployment.nats_url)
        try:
            for message, reference in found:
                store = await client.jetstream().object_store(reference["bucket"])
                payload = (await store.get(reference["object"])).data or b""
                assert len(payload) == reference["bytes"]
                assert hashlib.sha256(payload).hexdigest() == reference["sha256"]
                event = json.loads(payload)
                assert event["_id"]["_data"] == message.headers["Nats-Msg-Id"]
                assert len(event["fullDocument"]["large"]) > MIB / 2
        finally:
            await client.close()

    run_asyncio(read_all())
    assert len(found) >= at_least


def test_a_document_of_almost_16_mib_is_delivered_through_the_object_store(deploy, start_own_nats):
    """NATS accepts 1 MiB per message, yet `mnc tail` prints the insert, replace and delete."""
    deployment = deploy(nats_server=start_own_nats())  # its max_payload is 1 MiB
    connector = deployment.start_ready()
    collection = deployment.db[deployment.collections[0]]
    collection.insert_one({"_id": 1, "large": "x" * ALMOST_16_MIB})
    collection.replace_one({"_id": 1}, {"large": "y" * ALMOST_16_MIB})
    collection.delete_one({"_id": 1})
    deployment.finish(3)
    check_payloads(deployment, at_least=2)
    assert not connector.log("lane.failed")
    printed = deployment.run("tail", "--from", "start", "--count", "3", "--json").stdout
    inserted, replaced, deleted = printed.splitlines()
    assert len(json.loads(inserted)["payload"]["fullDocument"]["large"]) == ALMOST_16_MIB
    assert json.loads(replaced)["operation"] == "replace"
    assert json.loads(deleted)["id"] == 1


@pytest.mark.sample
@pytest.mark.parametrize(("seed", "rounds"), [(1, 2), pytest.param(2, 40, marks=SOAK)])
def test_crashes_while_large_payloads_are_uploaded_cause_no_loss_or_duplicates(
    deploy, start_own_mongod, start_own_nats, seed, rounds
):
    """NATS and mnc are killed in turn, and every payload in the object store is still intact."""
    rng = random.Random(seed)
    server = start_own_nats()
    # The oracle reads the oplog at the end. A round writes up to 24 MB; the shared one holds 512.
    mongod = start_own_mongod(oplog_size_mb=2048) if rounds > 10 else None
    deployment = deploy(mongod=mongod, nats_server=server, NATS_ACK_TIMEOUT_S="2")
    connector = deployment.start_ready()
    events = 0
    for number in range(1, rounds + 1):
        events += write_large(deployment, rng)
        delay_s = rng.uniform(0, 1)
        victim = "broker" if number % 2 else "connector"
        print(f"{number} of {rounds}: the {victim} is killed after {delay_s:.3f} s")
        connector.run_for(delay_s)
        if victim == "broker":
            server.kill()
            server = start_own_nats(server.data_dir, port=server.port)
            connector.wait_ready(timeout_s=40)
        else:
            connector.kill()
            connector = deployment.start()
    deployment.finish(events)
    check_payloads(deployment, at_least=4 * rounds)


@pytest.mark.parametrize(("seed", "rounds"), [(1, 2), pytest.param(2, 20, marks=SOAK)])
def test_documents_with_very_long_ids_are_published_once_across_crashes(
    deploy, start_own_nats, seed, rounds
):
    """Ids of up to 2.6 MB are published exactly once, and the checkpoint stays small.

    A resume token embeds the document's `_id`, so the checkpoint can't simply store the whole
    token. The ids are near the largest that a change stream can return, about 2.7 MB: a reply is
    limited to 16 MiB, and holds the id twice as is and twice in hex, six times its size in total.
    """
    rng = random.Random(seed)
    deployment = deploy(nats_server=start_own_nats())
    connector = deployment.start_ready()
    collection = deployment.db[deployment.collections[0]]
    for number in range(1, rounds + 1):
        key = rng.choice("xyz") * rng.choice([300, 5_000, 400_000, 1_000_000, 2_600_000])
        print(f"{number} of {rounds}: an id of {len(key)} characters")
        collection.insert_one({"_id": key})
        collection.insert_one({"_id": number})
        connector.run_for(rng.uniform(0, 1.5))
        if rng.random() < 0.5:
            collection.delete_one({"_id": key})
        else:
            collection.update_one({"_id": key}, {"$set": {"n": 1}})
        connector.run_for(rng.uniform(0, 0.5))
        connector.kill()
        connector = deployment.start()
        collection.delete_many({})
    deployment.finish(range(3 * rounds, 6 * rounds))
    document = deployment.checkpoint_document(deployment.collections[0])
    assert len(document["token"]) <= 513
