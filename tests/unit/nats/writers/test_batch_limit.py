"""`mnc` learns from rejections how many messages the server allows in an atomic batch.

The learnt limit applies to all collections, so lowering it after an unrelated error would slow them
all down.
"""

import trio
from tests.fakes.virtual_time import virtual_time

from mnc.errors import BatchRefusedError
from mnc.nats.connection.failures import BATCH_INCOMPLETE, BATCH_TOO_LONG
from mnc.nats.writers.batch_limit import BatchLimit

_TOO_LONG = BatchRefusedError("too long", code=BATCH_TOO_LONG)


@virtual_time
async def test_a_batch_failure_caused_by_a_leader_change_does_not_lower_the_batch_limit():
    """`mnc` puts fewer messages in its atomic batches only if NATS rejects a batch as too long.

    A failure during a NATS leader election is unrelated to length, and must not slow publishing.
    """
    limit = BatchLimit()
    limit.note_failure(BatchRefusedError("the leader changed", code=BATCH_INCOMPLETE), messages=4)
    assert limit.max_messages == 1000


@virtual_time
async def test_a_lowered_batch_limit_recovers_only_with_time():
    """If NATS rejects a batch as too long, mnc limits later batches to half as many messages.

    A rejected batch of 40 sets the limit to 20, and the late rejection of a batch of 1,000 must not
    raise it to 500. The limit then doubles every 30 s, up to the default of 1,000.
    """
    limit = BatchLimit()
    for messages in (40, 1000):
        limit.note_failure(_TOO_LONG, messages=messages)
    assert limit.max_messages == 20
    await trio.sleep(30)
    assert limit.max_messages == 40
    await trio.sleep(3600)
    assert limit.max_messages == 1000


@virtual_time
async def test_the_batch_limit_always_allows_one_event_and_its_marker():
    """`mnc` halves the batch length if NATS rejects a batch as too long, down to two messages."""
    limit = BatchLimit()
    limit.note_failure(_TOO_LONG, messages=3)
    assert limit.max_messages == 2
