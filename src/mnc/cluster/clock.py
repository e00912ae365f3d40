"""The clock of a replica: ticks for the Raft core, and turns for failure detection.

Failure detection counts *turns* instead of seconds. A turn is one iteration of the clock task,
normally one tick long. The difference matters if this process freezes: by the wall clock, all other
members would seem silent for the whole time. But only one turn passes, and the messages that have
queued up are read before the next one.
"""

import random
from collections.abc import Callable

import trio

ANSWER_TURNS = 3
"""A follower answers every third heartbeat."""

_OVERDUE_S = 0.005
"""How late a heartbeat may be before a follower probes whether its leader is still connected."""


class TurnClock:
    """Counts turns, and calls `tick` once for every `tick_s` that has passed."""

    def __init__(self, tick_s: float, tick: Callable[[], None], rng: random.Random) -> None:
        self.turn = 0
        self._tick_s = tick_s
        self._tick = tick
        self._rng = rng
        self._ticked_at = trio.current_time()
        self._follows_heartbeats = False
        """Whether the last turn began with a heartbeat."""
        self._sleep = trio.CancelScope()
        """The sleep until the next turn. A heartbeat moves its deadline."""

    async def next_turn(self) -> None:
        """Wait until a tick has passed without a heartbeat, and begin a turn."""
        with trio.CancelScope(deadline=self._ticked_at + self._tick_s) as self._sleep:
            await trio.sleep_forever()
        self.turn += 1
        if self._follows_heartbeats:
            self._follows_heartbeats = False
            # Add jitter. All followers received the same heartbeat, so their clocks are in step,
            # and they would often campaign at the same moment and split the vote.
            self._ticked_at -= self._rng.uniform(0, self._tick_s)
        self.count_ticks()

    def note_heartbeat(self) -> None:
        """Begin a turn now, and set the clock for when the next heartbeat is overdue.

        An idle follower thus wakes up only once per turn, and still notices a missing heartbeat
        within milliseconds.
        """
        self.turn += 1
        self._follows_heartbeats = True
        self._ticked_at = trio.current_time() + _OVERDUE_S
        self._sleep.deadline = self._ticked_at + self._tick_s

    def count_ticks(self) -> None:
        """Pass all elapsed ticks to Raft, which must see them before any other input."""
        now = trio.current_time()
        while self._ticked_at + self._tick_s <= now:
            self._ticked_at += self._tick_s
            self._tick()
