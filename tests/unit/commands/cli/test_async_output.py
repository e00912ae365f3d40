"""Output reaches a pipe completely, without blocking the event loop."""

import os

import pytest
import trio

from mnc.commands.cli.async_output import Output


@pytest.fixture
def pipe():
    """Open a pipe; its ends are closed if a test has not done it."""
    reader, writer = os.pipe()
    yield reader, writer
    for end in (reader, writer):
        try:
            os.close(end)
        except OSError:
            continue


async def test_text_is_written_in_the_encoding_of_the_output(pipe):
    """Characters that the encoding can't represent become question marks."""
    reader, writer = pipe
    await Output(writer, encoding="ascii").write("Zoë\n")
    assert os.read(reader, 100) == b"Zo?\n"


async def test_text_larger_than_the_pipe_buffer_arrives_completely(pipe):
    """The text needs several partial writes, which must stay in order."""
    reader, writer = pipe
    text = "".join(f"{number}\n" for number in range(50_000))
    received = b""
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Output(writer).write, text)
            while len(received) < len(text):
                received += await trio.to_thread.run_sync(os.read, reader, 65536)
    assert received.decode() == text
