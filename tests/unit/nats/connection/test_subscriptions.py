"""How long a request waits for its answer on a slow link."""

import trio

from mnc.nats.connection.subscriptions import wait_for_answer


async def _wait(*, delayed_until_s, answered_at_s):
    """Wait for an answer that is due after five seconds; return whether it came, and the time."""
    done = trio.Event()

    async def answer():
        await trio.sleep_until(answered_at_s)
        done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        await wait_for_answer(
            done, due_at_s=5, is_delayed=lambda _: trio.current_time() < delayed_until_s
        )
        nursery.cancel_scope.cancel()
    return done.is_set(), trio.current_time()


async def test_a_delayed_request_leaves_the_server_time_to_answer(autojump_clock):
    """The pong behind a large message arrives before JetStream has stored that message."""
    assert await _wait(delayed_until_s=8, answered_at_s=8.25) == (True, 8.25)


async def test_a_lost_request_times_out_soon_after_its_delay(autojump_clock):
    assert await _wait(delayed_until_s=8, answered_at_s=100) == (False, 10)


async def test_a_request_without_a_delay_times_out_when_it_is_due(autojump_clock):
    assert await _wait(delayed_until_s=0, answered_at_s=100) == (False, 5)
