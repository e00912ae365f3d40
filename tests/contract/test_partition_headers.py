"""After a change of partitions, each event says up to where its predecessors had other ones."""

import trio
from tests.contract.batches import batch_of
from tests.support.jetstream import read_messages
from tests.support.owned_stream import OwnedStream

from mnc.encode.subject import StreamSubjects, SubjectTemplate
from mnc.nats.connection.session import NatsSession


async def test_every_event_of_a_batch_names_the_last_one_with_other_partitions(jetstream, nursery):
    """Each may be the only one that reaches its partition, whose replica has to end at once."""
    session = NatsSession([jetstream.url], name="contract")
    await nursery.start(session.run)
    await session.wait_connected()

    async def publish(partitions, *numbers):
        template = SubjectTemplate(
            f"{{stream}}.{{collection}}.{{operation}}.{{partition:{partitions}}}"
        )
        port = OwnedStream(
            session,
            subjects=StreamSubjects(jetstream.name, [template], lambda _: template),
            ack_timeout_s=30,
            settings_of=lambda _: template.partition_settings,
        )
        await port.ensure()
        reached = await port.read_position("users")
        await port.publish(
            batch_of(jetstream, *numbers, fence=reached.stream_seq if reached else 0)
        )

    await publish(8, 1, 2)
    await publish(16, 3, 4, 5)
    messages = await trio.to_thread.run_sync(read_messages, jetstream.url, jetstream.name)
    events = [message for message in messages if ".users.insert." in message.subject]
    assert [event.headers.get("Mnc-Other-Partitions") for event in events] == [None, None, *"222"]
