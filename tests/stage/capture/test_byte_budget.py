"""The byte budget stays within its limit and is fair, and routes respect it."""

from dataclasses import dataclass

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.observer import RecordingObserver
from tests.fakes.values import event, events, ns, token
from tests.fakes.virtual_time import run_in_virtual_time, virtual_time
from trio.testing import wait_all_tasks_blocked

from mnc.capture.byte_budget import ByteBudget
from mnc.capture.route import Route
from mnc.position.model import Position

_LIMIT = 100


@virtual_time
async def test_closing_an_account_frees_a_reservation_that_was_just_granted():
    """No memory stays reserved if a lane stops just as its request for memory is granted.

    An account is one lane's share of the memory limit for buffered events. Here it is closed before
    the task that waits in `reserve` wakes up, so `reserve` raises an error.
    """
    budget = ByteBudget(_LIMIT)
    holder, closed = budget.open_account(), budget.open_account()

    async def wait_in_vain():
        with pytest.raises(trio.ClosedResourceError):
            await closed.reserve(50)

    await holder.reserve(100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait_in_vain)
        await wait_all_tasks_blocked()
        holder.free(100)
        assert closed.held_bytes == 50
        closed.close()
    assert (budget.used_bytes, len(budget.waiting)) == (0, 0)


@virtual_time
async def test_a_reservation_cancelled_just_as_space_is_freed_leaks_no_bytes():
    """A task that is cancelled while it waits for buffer memory ends up holding none.

    Lanes reserve bytes from a shared memory limit. Here another lane frees its bytes after the
    cancellation, but before the cancelled task wakes up.
    """
    budget = ByteBudget(_LIMIT)
    holder, cancelled = budget.open_account(), budget.open_account()
    await holder.reserve(100)
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancelled.reserve, 100)
            await wait_all_tasks_blocked()
            scope.cancel()
            holder.free(100)
            assert cancelled.held_bytes in (0, 100)
    assert cancelled.held_bytes == 0
    assert (budget.used_bytes, len(budget.waiting)) == (0, 0)


@dataclass(frozen=True, slots=True)
class _Reserve:
    account: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class _Release:
    account: int
    percent: int
    """The share of the account's bytes to free."""


@dataclass(frozen=True, slots=True)
class _Cancel:
    account: int


@dataclass(frozen=True, slots=True)
class _Close:
    account: int


_ACCOUNTS = 4
_ACCOUNT = st.integers(0, _ACCOUNTS - 1)
_STEPS = st.lists(
    st.one_of(
        st.builds(_Reserve, _ACCOUNT, st.sampled_from([1, 10, 26, 40, 90, 250])),
        st.builds(_Release, _ACCOUNT, st.sampled_from([10, 50, 100])),
        st.builds(_Cancel, _ACCOUNT),
        st.builds(_Close, _ACCOUNT),
    ),
    max_size=40,
)


class _Machine:
    """Accounts of one budget, each with at most one task that waits on it."""

    def __init__(self, nursery):
        self._nursery = nursery
        self._budget = ByteBudget(_LIMIT)
        self._accounts = [self._budget.open_account() for _ in range(_ACCOUNTS)]
        self._waiting = {}
        """The size that each account waits for, in order of arrival."""
        self._admitted = []

    async def take(self, step):
        """Perform one step, wait until all tasks are blocked, and check the invariants."""
        account = self._accounts[step.account]
        arrived = list(dict.fromkeys([*self._waiting, step.account]))
        self._admitted.clear()
        match step:
            case _Reserve(number, size_bytes):
                if number not in self._waiting:
                    self._waiting[number] = size_bytes, trio.CancelScope()
                    self._nursery.start_soon(self._reserve, number)
            case _Release(percent=percent):
                account.free(account.held_bytes * percent // 100)
            case _Cancel(number):
                if number in self._waiting:
                    self._waiting[number][1].cancel()
            case _Close():
                account.close()
        await wait_all_tasks_blocked()
        self._check_bytes()
        self._check_waiting(arrived)

    async def drain(self):
        """Free all bytes repeatedly, until no reservation is waiting."""
        while any(account.held_bytes for account in self._accounts):
            for number in range(_ACCOUNTS):
                await self.take(_Release(number, 100))
        assert not self._waiting
        assert self._budget.used_bytes == 0

    async def _reserve(self, number):
        size_bytes, scope = self._waiting[number]
        with scope:
            try:
                await self._accounts[number].reserve(size_bytes)
            except trio.ClosedResourceError:
                assert self._accounts[number].is_closed
            else:
                self._admitted.append(number)
        del self._waiting[number]

    def _check_bytes(self):
        held = [account.held_bytes for account in self._accounts]
        assert self._budget.used_bytes == sum(held)
        assert sum(held) <= _LIMIT or sum(it > 0 for it in held) == 1
        assert not any(account.held_bytes for account in self._accounts if account.is_closed)

    def _check_waiting(self, arrived):
        assert len(self._budget.waiting) == len(self._waiting)
        free = _LIMIT - self._budget.used_bytes
        for number, (size_bytes, _) in self._waiting.items():
            held = self._accounts[number].held_bytes
            if held:
                assert held + size_bytes > free - size_bytes, "it is within its quota"
                assert self._accounts[number].waits_for_quota
                continue
            assert size_bytes > free < _LIMIT, "it fits"
            later = arrived[arrived.index(number) + 1 :]
            assert not set(later) & set(self._admitted), "it was overtaken"
            break  # all that came later may wait for it


@given(_STEPS)
def test_the_budget_keeps_its_invariants_under_random_operations(steps):
    """The shared memory limit for events holds while lanes reserve, free, cancel and stop.

    After each random step, the test checks that no bytes have leaked, and that the limit is
    exceeded only if a single lane holds all the memory. A request may wait only if its lane would
    exceed its quota, if memory is short, or behind an earlier request. Later requests never
    overtake one that waits because memory is short.
    """

    async def run():
        async with trio.open_nursery() as nursery:
            machine = _Machine(nursery)
            for step in steps:
                await machine.take(step)
            await machine.drain()

    run_in_virtual_time(run)


async def test_a_non_blocking_reservation_respects_the_quota_and_the_queue():
    """`reserve_now` denies buffer memory if the lane would exceed its share or another is waiting.

    If small requests could overtake a waiting one, a large event might never get its memory.
    """
    budget = ByteBudget(100)
    one, other = budget.open_account(), budget.open_account()
    assert one.reserve_now(40)
    assert not one.reserve_now(20)  # over its quota, although 60 bytes are free
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other.reserve, 70)
        await trio.testing.wait_all_tasks_blocked()
        assert not budget.open_account().reserve_now(10)
        one.free(40)
    assert other.held_bytes == 70
    with pytest.raises(ValueError, match="than it has reserved"):
        one.free(1)


_ROOMY = 10**9
_EVENT_BYTES = event(1).size_bytes


def _route(budget):
    return Route(
        namespace=ns("users"),
        reached=Position(token=token(0)),
        account=budget.open_account(),
        lifecycle=(observer := RecordingObserver()).lifecycle,
        observer=observer,
    )


@virtual_time
async def test_a_batch_is_limited_in_both_event_count_and_bytes():
    """An event that exceeds the byte limit by itself is returned as a batch of one."""
    route = _route(ByteBudget(_ROOMY))
    large = event(8, payload=b"." * 1000)
    await route.deliver([*events(1, 7), large, event(9)])
    assert await route.take(max_events=3, max_bytes=_ROOMY) == events(1, 3)
    assert await route.take(max_events=9, max_bytes=4 * _EVENT_BYTES - 1) == events(4, 6)
    for alone in (event(7), large, event(9)):
        assert await route.take(max_events=9, max_bytes=_EVENT_BYTES) == [alone]


@virtual_time
async def test_closing_a_route_discards_its_events_and_frees_their_bytes():
    """When a lane closes its route (its event buffer), all the memory it reserved is freed.

    That includes the memory of events that the lane has already taken out for publishing.
    """
    budget = ByteBudget(_ROOMY)
    route = _route(budget)
    await route.deliver(events(1, 3))
    taken = await route.take(max_events=1, max_bytes=_ROOMY)
    route.close()
    route.free(taken)  # has no effect after `close`
    assert budget.used_bytes == 0
    assert await route.take(max_events=1, max_bytes=_ROOMY) == ()


@virtual_time
async def test_non_blocking_delivery_does_not_exceed_the_byte_budget():
    """`deliver_now` doesn't buffer an event that would exceed the shared memory limit by one byte.

    This holds even if other lanes use all that memory, and the event's own lane uses none.
    """
    budget = ByteBudget(100 * _EVENT_BYTES)
    others, route = budget.open_account(), _route(budget)
    await others.reserve(budget.limit_bytes - _EVENT_BYTES + 1)
    assert not route.deliver_now(events(1, 1))
    assert not route.has_news
    others.free(1)
    assert route.deliver_now(events(1, 1))
    assert budget.used_bytes == budget.limit_bytes
