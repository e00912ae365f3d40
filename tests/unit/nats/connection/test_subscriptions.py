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


async def test_a_request_delayed_by_a_slow_upload_gets_extra_time_for_its_reply(autojump_clock):
    """When the upload of a large message finishes, JetStream still needs time to store it."""
    assert await _wait(delayed_until_s=8, answered_at_s=8.25) == (True, 8.25)


async def test_an_unanswered_request_times_out_two_seconds_after_a_slow_upload_finishes(
    autojump_clock,
):
    """A slow upload extends a request's deadline, but only until two seconds after the upload.

    Here, the reply is due at 5 s and the upload finishes at 8 s, so the wait ends at 10 s.
    """
    assert await _wait(delayed_until_s=8, answered_at_s=100) == (False, 10)


async def test_an_unanswered_request_on_a_fast_link_times_out_at_its_normal_deadline(
    autojump_clock,
):
    assert await _wait(delayed_until_s=0, answered_at_s=100) == (False, 5)
