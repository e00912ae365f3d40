"""The tests' own stream reader, on which the oracle's counts of losses and duplicates rest."""

from tests.support.jetstream import ask_jetstream, create_stream, publish_message
from tests.support.nats_reader import read_stream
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
