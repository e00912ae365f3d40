"""A consumer can rebuild the collections from the stream alone."""

import pytest
from tests.support.snapshots import assert_end_state

pytestmark = pytest.mark.sample

COLLECTIONS = ("users", "movies.2024", "Žluté kočky > 3")


def apply_description(document, change):
    """Apply an update event's `updateDescription` to a document."""
    description = change["updateDescription"]
    for path in description["removedFields"]:
        parent, field = locate(document, path)
        del parent[field]
    for truncated in description["truncatedArrays"]:
        parent, field = locate(document, truncated["field"])
        del parent[field][truncated["newSize"] :]
    for path, value in description["updatedFields"].items():
        parent, field = locate(document, path)
        if isinstance(parent, list):
            parent.extend([None] * (field + 1 - len(parent)))
        parent[field] = value
    return document


def locate(document, path):
    """Return the container and the key or index that a dotted path leads to."""
    *parents, last = path.split(".")
    container = document
    for name in parents:
        container = container[int(name) if isinstance(container, list) else name]
    return container, int(last) if isinstance(container, list) else last


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in (1, 2, 3))])
def test_replaying_the_stream_rebuilds_the_collections(deploy, seed):
    """A consumer gets the right result from either `updateDescription` or `fullDocument`."""
    deployment = deploy(collections=COLLECTIONS)
    deployment.start_ready()
    with deployment.writer(seed=seed, pause_s=0) as writer:
        writer.wait_for_events(300, timeout_s=60)
    deployment.finish(writer.events)
    messages = deployment.oracle.messages()
    assert any(b'"truncatedArrays":[{' in message.payload for message in messages)
    for name in COLLECTIONS:
        assert_end_state(messages, deployment.db, name)
        assert_end_state(messages, deployment.db, name, update=apply_description)
