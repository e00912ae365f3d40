"""The limit for atomic batches is shared, so only the server's verdict on a length lowers it."""

import trio
from tests.fakes.virtual_time import virtual_time

from mnc.errors import BatchRefusedError
from mnc.nats.connection.failures import BATCH_INCOMPLETE, BATCH_TOO_LONG
from mnc.nats.writers.batch_limit import BatchLimit

_TOO_LONG = BatchRefusedError("too long", code=BATCH_TOO_LONG)


@virtual_time
async def test_a_batch_that_broke_for_another_reason_slows_nobody_down():
    limit = BatchLimit()
    limit.note_failure(BatchRefusedError("the leader changed", code=BATCH_INCOMPLETE), messages=4)
    assert limit.max_messages == 1000


@virtual_time
async def test_only_time_raises_the_limit():
    """The rejection of a longer batch may arrive later, because several batches are in flight."""
    limit = BatchLimit()
    for messages in (40, 1000):
        limit.note_failure(_TOO_LONG, messages=messages)
    assert limit.max_messages == 20
    await trio.sleep(30)
    assert limit.max_messages == 40
    await trio.sleep(3600)
    assert limit.max_messages == 1000


@virtual_time
async def test_the_limit_leaves_room_for_one_event():
    limit = BatchLimit()
    limit.note_failure(_TOO_LONG, messages=3)
    assert limit.max_messages == 2
