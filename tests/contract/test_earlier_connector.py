"""The resume tokens and events of an earlier connector are read correctly."""

import json
from functools import partial

import pytest
import trio
from bson import ObjectId
from tests.fakes.values import token
from tests.support.jetstream import publish_message

from mnc.commands.migration.takeover import last_published
from mnc.errors import NatsRefusedError, StreamMissingError
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens, earlier_tokens


async def test_migration_picks_the_highest_resume_token_of_the_previous_connector(mongo_connection):
    """`mnc migrate` reads the resume tokens that the connector it replaces has saved in MongoDB.

    Their insertion order doesn't matter, and mnc's own checkpoints among them are ignored.
    """
    documents = [
        {"_id": ObjectId(), "value": token(2).data},
        {"_id": ObjectId(), "value": token(9).data},
        {"_id": ObjectId(), "value": token(3).data},
        {"_id": {"stream": "cs", "collection": "users"}, "token": token(99).data},
    ]
    await trio.to_thread.run_sync(mongo_connection.database["tokens"].insert_many, documents)
    place = f"{mongo_connection.database.name}.tokens"
    assert await earlier_tokens(mongo_connection, place) == EarlierTokens(
        place=place, documents=3, unreadable=0, newest=token(9)
    )


async def test_migration_counts_unreadable_resume_tokens_instead_of_failing(mongo_connection):
    """A valid token of the previous connector is still found among the invalid ones."""
    values = [None, 5, {"_data": token(1).data}, "", "82", "zz", "83" + "0" * 40, "82" + "x" * 40]
    documents = [{"value": value} for value in [*values, token(1).data]]
    database = mongo_connection.database
    await trio.to_thread.run_sync(database["tokens_of.users"].insert_many, documents)
    place = f"{database.name}.tokens_of.users"
    assert await earlier_tokens(mongo_connection, place) == EarlierTokens(
        place=place, documents=9, unreadable=8, newest=token(1)
    )
    assert (await earlier_tokens(mongo_connection, f"{database.name}.movies")).newest is None


async def test_migration_finds_a_collections_last_event_in_the_previous_connectors_stream(
    jetstream, nats_session
):
    """Events of other collections and databases in the same stream are ignored."""
    stream = f"{jetstream.name}-USERS"
    last = partial(
        last_published, nats_session, streams=f"{jetstream.name}-*", database="test", timeout_s=5
    )
    with pytest.raises(StreamMissingError, match="--published-to"):
        await last("users")
    jetstream.name = stream  # which is deleted at the end
    await jetstream.ask("STREAM.CREATE", {"name": stream, "subjects": [f"{stream}.*"]})
    assert await last("users") is None

    async def publish(operation, payload):
        subject, body = f"{stream}.{operation}", json.dumps(payload).encode()
        await trio.to_thread.run_sync(publish_message, jetstream.url, subject, body)

    events = [
        ("insert", "test", "users", 1),
        ("delete", "test", "users", 3),
        ("replace", "test", "users", 2),
        ("update", "test", "movies", 8),
        ("insert", "other", "users", 9),
    ]
    for operation, database, collection, number in events:
        namespace = {"db": database, "coll": collection}
        await publish(operation, {"_id": {"_data": token(number).data}, "ns": namespace})
    assert await last("users") == token(3)
    await publish("insert", {"ns": {"db": "test", "coll": "users"}})
    with pytest.raises(NatsRefusedError, match="not a change event"):
        await last("users")
