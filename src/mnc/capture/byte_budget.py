"""The byte budget bounds the memory for events between MongoDB and the stream's acknowledgement.

A process has one `ByteBudget` of PUBLISH_MAX_INFLIGHT_BYTES, and each lane has an `Account` in it.
An account's quota is dynamic: the account may hold as many bytes as remain free (Choudhury and
Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998, with alpha = 1).
So a single busy lane gets half of the budget, two get a third each, and an idle lane always finds
room. An empty account has no quota: it may take whatever fits.

A reservation waits for one of two reasons. If it would exceed its account's quota, it waits for
that account to free bytes, and delays no other account. If an empty account waits for free space,
all later reservations queue behind it, because large events would starve otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import trio

_COPIES_OF_A_REPLY = 4
"""A reader's peak memory, in replies: the current reply as BSON and as messages, and two copies of
the next reply while it is being read."""


@dataclass(slots=True, eq=False)
class _Request:
    """A waiting reservation."""

    size_bytes: int
    done: trio.Event = field(default_factory=trio.Event)
    """Set when the bytes are reserved, or the account is closed."""


class ByteBudget:
    """The bytes that all accounts hold together, and the waiting reservations.

    Invariants: `used_bytes` is the sum of what the open accounts hold, and only accounts change it.
    It exceeds `limit_bytes` only for a single reservation that is larger than the limit itself. A
    reservation waits only if it doesn't fit, or if an earlier one waits for free space.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.waiting: dict[Account, _Request] = {}
        """The waiting reservation of each account, in order of arrival."""
        self.busy_shares: set[ReplyShare] = set()
        """The shares of the change streams that are working off a backlog."""
        self.on_shortage: list[Callable[[], None]] = []
        """What to call whenever a reservation has to wait."""

    @property
    def free_bytes(self) -> int:
        """The bytes that no account holds; negative while an oversized reservation is held."""
        return self.limit_bytes - self.used_bytes

    def open_account(self) -> Account:
        """Return a new account that holds nothing."""
        return Account(self)

    def admit(self) -> None:
        """Grant the waiting reservations that fit now."""
        for account, request in list(self.waiting.items()):
            if account.exceeds_quota(request.size_bytes):
                continue
            if request.size_bytes > self.free_bytes and self.used_bytes > 0:
                return  # this request waits for free space, so all later requests wait behind it
            del self.waiting[account]
            account.held_bytes += request.size_bytes
            self.used_bytes += request.size_bytes
            request.done.set()


class Account:
    """One lane's part of the budget. Only one task may wait on it at a time.

    Invariants: a closed account holds nothing and waits for nothing.
    """

    __slots__ = ("budget", "held_bytes", "is_closed")

    def __init__(self, budget: ByteBudget) -> None:
        self.budget = budget
        self.held_bytes = 0
        """What this account holds now. Only the budget and the account change it."""
        self.is_closed = False

    @property
    def has_room(self) -> bool:
        """Whether the account uses less than half of its quota, so that it can take a burst."""
        return 2 * self.held_bytes < self.budget.free_bytes

    @property
    def waits_for_quota(self) -> bool:
        """Whether this account has a reservation that waits because it exceeds the quota."""
        request = self.budget.waiting.get(self)
        return request is not None and self.exceeds_quota(request.size_bytes)

    def exceeds_quota(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` more would exceed the account's quota."""
        # The reservation itself reduces the free space, so compare the state after it.
        held = self.held_bytes
        return held > 0 and held + size_bytes > self.budget.free_bytes - size_bytes

    def reserve_now(self, size_bytes: int) -> bool:
        """Hold `size_bytes` if they fit and no reservation waits; return whether it worked.

        Unlike `reserve`, this lets no other task run, which lowers the latency of a lone event.
        """
        budget = self.budget
        if self.is_closed or budget.waiting or size_bytes > budget.free_bytes:
            return False
        if self.exceeds_quota(size_bytes):
            return False
        self.held_bytes += size_bytes
        budget.used_bytes += size_bytes
        return True

    async def reserve(self, size_bytes: int) -> None:
        """Wait until `size_bytes` fit, then hold them.

        A reservation larger than the whole budget waits until nothing else is held.
        Raises trio.ClosedResourceError if the account is closed before or during the wait.

        Cancellation: nothing is reserved.
        """
        if self.is_closed:
            raise trio.ClosedResourceError(
                "the collection has stopped, so it can't reserve buffer memory"
            )
        waiting = self.budget.waiting
        request = _Request(size_bytes)
        waiting[self] = request
        self.budget.admit()
        if not request.done.is_set():
            for notify in self.budget.on_shortage:
                notify()
        try:
            await request.done.wait()
        except trio.Cancelled:
            if waiting.pop(self, None):
                self.budget.admit()
            else:
                self.free(size_bytes)
            raise
        if self.is_closed:
            raise trio.ClosedResourceError(
                "the collection stopped while its events waited for buffer memory"
            )

    def free(self, size_bytes: int) -> None:
        """Give back reserved bytes. Does nothing on a closed account."""
        if self.is_closed:
            return
        if size_bytes > self.held_bytes:
            raise ValueError("a collection can't free more buffer memory than it has reserved")
        self.held_bytes -= size_bytes
        self.budget.used_bytes -= size_bytes
        if self.budget.waiting:
            self.budget.admit()

    def close(self) -> None:
        """Give back everything and wake the task that waits on this account. Idempotent."""
        if request := self.budget.waiting.pop(self, None):
            request.done.set()
        self.free(self.held_bytes)
        self.is_closed = True


class ReplyShare:
    """How much of the budget's free space one change stream may fill with larger replies.

    A reply isn't reserved in the budget, because its size is unknown until it arrives. Instead,
    replies from a distant MongoDB only grow into the space that lanes leave free, and all change
    streams with a backlog share that space evenly.
    """

    def __init__(self, budget: ByteBudget) -> None:
        self._budget = budget

    def max_reply_bytes(self, *, is_busy: bool) -> int:
        """Return how large the next reply may be, and record whether the stream has a backlog."""
        busy = self._budget.busy_shares
        busy.discard(self)
        streams = len(busy) + 1
        if is_busy:
            busy.add(self)
        return max(0, self._budget.free_bytes) // (_COPIES_OF_A_REPLY * streams)

    def close(self) -> None:
        """Leave the space to other change streams. Idempotent."""
        self._budget.busy_shares.discard(self)
