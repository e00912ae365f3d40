"""The tests' own stream reader, on which the oracle's counts of losses and duplicates rest."""

from tests.support.jetstream import ask_jetstream, create_stream, publish_message
from tests.support.nats_reader import Connection, read_stream
from tests.support.waiting import wait_until


def test_the_reader_yields_every_message_even_if_its_consumer_expires(start_own_nats, monkeypatch):
    """NATS deletes the reader's ephemeral consumer while the caller pauses between two messages."""
    monkeypatch.setattr("tests.support.nats_reader._READ_TIMEOUT_S", 3)
    monkeypatch.setattr("tests.support.nats_reader._BATCH", 2)
    url = start_own_nats().url
    create_stream(url, "cs")
    for number in range(5):
        publish_message(url, f"cs.users.insert.{number}", b"{}")
    messages = read_stream(url, "cs")
    first = next(messages)
    wait_until(
        lambda: not ask_jetstream(url, "STREAM.INFO.cs")["state"]["consumer_count"],
        what="the consumer to expire",
    )
    assert [it.stream_seq for it in (first, *messages)] == [1, 2, 3, 4, 5]


def test_the_reader_yields_every_message_even_if_nats_ends_a_request_early(
    start_own_nats, monkeypatch
):
    """The first pull request gets status 404, because the test sends it to an empty consumer."""
    url = start_own_nats().url
    create_stream(url, "cs")
    publish_message(url, "cs.users.insert.1", b"{}")
    config = {"durable_name": "empty", "deliver_policy": "new"}
    ask_jetstream(url, "CONSUMER.CREATE.cs.empty", {"stream_name": "cs", "config": config})
    publish, detours = Connection.publish, ["$JS.API.CONSUMER.MSG.NEXT.cs.empty"]

    def divert(connection, subject, payload):
        publish(connection, detours.pop() if "NEXT" in subject and detours else subject, payload)

    monkeypatch.setattr(Connection, "publish", divert)
    assert [it.stream_seq for it in read_stream(url, "cs")] == [1]
