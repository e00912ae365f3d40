"""Concurrent calls share a command, and one call's failure or cancellation spares the others."""

import pytest
import trio
from tests.fakes.virtual_time import virtual_time

from mnc.errors import CheckpointError
from mnc.support.concurrency.batched_calls import BatchedCalls


class _Server:
    """A fake server that doubles numbers. Each command takes one second."""

    def __init__(self):
        self.commands = []
        self.failing = 0

    async def ask(self, numbers):
        self.commands.append(numbers)
        await trio.sleep(1)
        if self.failing:
            self.failing -= 1
            raise CheckpointError("away")
        return [2 * number for number in numbers]


@virtual_time
async def test_concurrent_calls_are_batched_into_few_server_commands():
    """`BatchedCalls` combines concurrent calls into one command to MongoDB or NATS.

    Here 1,201 calls need at most four commands of up to 500 calls, and each call gets its own
    result.
    """
    server, answers = _Server(), {}
    double = BatchedCalls(server.ask)

    async def call(number):
        answers[number] = await double(number)

    async with trio.open_nursery() as nursery:
        for number in range(1201):
            nursery.start_soon(call, number)
    assert answers == {number: 2 * number for number in range(1201)}
    assert len(server.commands) <= 4
    assert max(map(len, server.commands)) == 500


@virtual_time
async def test_a_failed_batch_does_not_affect_later_calls():
    """`BatchedCalls` combines concurrent calls into one command to MongoDB or NATS.

    If that command fails, the caller gets the error, and the next call succeeds with a new command.
    """
    server = _Server()
    server.failing = 1
    double = BatchedCalls(server.ask)
    with pytest.raises(CheckpointError, match="away"):
        await double(1)
    assert await double(2) == 4


@virtual_time
async def test_an_unexpected_error_fails_only_the_call_that_causes_it():
    """`BatchedCalls` combines concurrent calls into one command to MongoDB or NATS.

    If one call makes that command raise an unexpected error, the other calls still get their
    results, and later calls are combined again.
    """
    server, answers = _Server(), {}
    double = BatchedCalls(server.ask)

    async def call(number):
        try:
            answers[number] = await double(number)
        except TypeError:
            answers[number] = "failed"

    async with trio.open_nursery() as nursery:
        for number in (1, 2, None, 3):
            nursery.start_soon(call, number)
        await trio.sleep(1.5)
        for number in range(4, 100):
            nursery.start_soon(call, number)
    assert answers == {None: "failed"} | {number: 2 * number for number in range(1, 100)}
    assert len(server.commands) <= 6


@virtual_time
async def test_cancelling_one_call_does_not_cancel_the_rest_of_its_batch():
    """`BatchedCalls` combines concurrent calls into one command to MongoDB or NATS.

    If one caller is cancelled, the command is sent again for the remaining callers.
    """
    server, answers = _Server(), []
    double = BatchedCalls(server.ask)

    async def call(number, deadline):
        with trio.move_on_at(deadline):
            answers.append(await double(number))

    now = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(call, 0, now + 1.5)
        await trio.sleep(0.1)
        nursery.start_soon(call, 1, now + 1.5)
        await trio.sleep(0.1)
        nursery.start_soon(call, 2, now + 9)
    assert answers == [0, 4]
    assert server.commands[-1] == [2]
