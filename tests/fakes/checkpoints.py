"""The checkpoints, in memory.

A write that was sent lands at a time of its own, also when its sender was cancelled meanwhile: the
thread that writes is abandoned then. Landing happens when anybody next looks, in the order of the
times.
"""

import heapq
from dataclasses import dataclass, field, replace
from itertools import count

import trio
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.values import saved

from mnc.errors import CheckpointError, CheckpointRefusedError
from mnc.model import NO_MESSAGE, Namespace
from mnc.position.model import LaneProgress, Position, SavedCheckpoint
from mnc.position.requests import NO_REQUESTS


@dataclass(frozen=True, slots=True)
class Unacknowledged:
    """The write is done, and fails all the same: its majority didn't answer in time."""

    error: CheckpointError


@dataclass(order=True)
class _Write:
    """A write on its way, and what was stored when it had landed."""

    lands_at: float
    number: int
    namespace: Namespace = field(compare=False)
    checkpoint: LaneProgress = field(compare=False)
    only_first: bool = field(compare=False)
    instead_of: SavedCheckpoint | None = field(compare=False)
    is_first: bool = field(compare=False)
    stored: LaneProgress | None = field(default=None, compare=False)


class FakeCheckpointStore:
    """Checkpoints in a dictionary that never go back."""

    def __init__(self, *, latency=one_millisecond):
        self.load_faults = Script()
        self.write_faults = Script()
        self.connector = None
        self.writes = []
        """What was written, in order."""
        self.others = {}
        """What other streams' collections have reached."""
        self._requests = {}
        """What operators ask, by collection."""
        self._checkpoints = {}
        self._firsts = {}
        self._latency = latency
        self._sent = []
        self._numbers = count()
        self._id = f"{id(self)}"

    # --- the methods of MongoCheckpointStore -----------------------------------------------------

    async def load(self, namespace):
        fault = self.load_faults()
        await trio.sleep(self._latency())
        if fault is not None:
            raise fault
        return self._saved(namespace, self.checkpoints.get(namespace))

    async def load_with_requests(self, namespace):
        checkpoint = await self.load(namespace)
        return checkpoint, self._requests.get(namespace.collection, NO_REQUESTS)

    inspect = load_with_requests

    def forget(self, namespace):
        """Remember nothing that would have to be freed."""

    async def all_requests(self):
        await trio.sleep(self._latency())
        return dict(self._requests)

    async def note_lost_rewind(self, namespace, error, *, read):
        """Forget it: nobody asks this fake."""
        await trio.sleep(self._latency())

    async def remember_snapshots(self, namespace, snapshots, *, instead_of=None):
        """Keep none; tests of lost snapshots use the real store on `FakeCheckpointCollection`."""

    async def identity(self):
        """Return the id, which comes with the first document."""
        await trio.sleep(self._latency())
        return self._id

    async def finish(self, namespace, answered, *, among=None):
        if answered == NO_REQUESTS:
            return
        await trio.sleep(self._latency())
        asked = self._requests.get(namespace.collection, NO_REQUESTS)
        for name in ("snapshot", "rewind", "cancel", "pause"):
            answer = getattr(answered, name)
            if answer is not None and answer == getattr(asked, name):
                asked = replace(asked, **{name: "paused" if answer == "pause" else None})
        self._requests[namespace.collection] = asked

    async def pause_elsewhere(self, _):
        return None

    async def elsewhere(self, namespace, *, after=None):
        """Return where a collection stands in another stream."""
        await trio.sleep(self._latency())
        found = self.others.get(namespace)
        return found if found and (after is None or after < found.token) else None

    async def searched_until(self, namespace):
        """Return None; tests of changed globs use the real store on `FakeCheckpointCollection`."""

    async def note_search(self, discovery, selection):
        """See `searched_until`."""

    async def discovery_positions(self):
        await trio.sleep(self._latency())
        stored = self.checkpoints.items()
        return [it.position.token for namespace, it in stored if not namespace.collection]

    async def watched(self, database):
        fault = self.load_faults()
        await trio.sleep(self._latency())
        if fault is not None:
            raise fault
        return [each.collection for each in self.checkpoints if each.database == database]

    async def watched_since(self, database):
        return dict.fromkeys(await self.watched(database))

    async def load_release(self, discovery):
        """Return None; tests of releases use the real store on `FakeCheckpointCollection`."""

    async def check_removal(self):
        """Refuse it, so that nothing is released."""
        raise CheckpointRefusedError("this fake deletes no checkpoints")

    async def create_found(self, namespace, checkpoint, *, after):
        await self.create(namespace, checkpoint)

    async def save_discovery(self, discovery, reached, *, last):
        position = Position(token=reached)
        await self.save(discovery, LaneProgress(position=position, stream_seq=NO_MESSAGE))
        return True

    async def create(self, namespace, checkpoint, *, pause=None):
        """Store the first checkpoint unless there is one."""
        stored = await self._write(namespace, checkpoint, only_first=True, is_first=True)
        assert stored is not None
        if pause is not None:
            self.ask(namespace.collection, pause="pause")
        return self._saved(namespace, stored), self._requests.get(namespace.collection, NO_REQUESTS)

    def _saved(self, namespace, checkpoint):
        """Return a checkpoint as the driver reads it."""
        first = self._firsts.get(namespace)
        return checkpoint and saved(checkpoint, checkpoints_id=self._id, first=first)

    async def save(self, namespace, checkpoint, *, published=None):
        """Store a checkpoint unless one as late is there."""
        await self._write(namespace, checkpoint)

    async def reset(self, namespace, checkpoint, *, instead_of, is_first=False):
        """Store a checkpoint only instead of another."""
        await self._write(namespace, checkpoint, instead_of=instead_of, is_first=is_first)

    # --- what a test does and sees ---------------------------------------------------------------

    @property
    def checkpoints(self):
        self._land()
        return self._checkpoints

    def ask(self, collection, **requests):
        """Request something of the owner, as the fields of `Requests`."""
        asked = self._requests.get(collection, NO_REQUESTS)
        self._requests[collection] = replace(asked, **requests)

    def delete(self, namespace):
        del self.checkpoints[namespace]
        self._firsts.pop(namespace, None)

    def drop(self):
        """Remove all that is stored; what was sent may still land."""
        self._land()
        self._checkpoints.clear()
        self._firsts.clear()
        self._requests.clear()
        self._id += " again"

    # --- the server ------------------------------------------------------------------------------

    async def _write(
        self, namespace, checkpoint, *, only_first=False, instead_of=None, is_first=False
    ):
        await trio.lowlevel.checkpoint_if_cancelled()
        fault = self.write_faults()
        latency_s = self._latency()
        lands_at = trio.current_time() + latency_s / 2
        write = _Write(
            lands_at, next(self._numbers), namespace, checkpoint, only_first, instead_of, is_first
        )
        if not isinstance(fault, CheckpointError):
            heapq.heappush(self._sent, write)
        await trio.sleep(latency_s)
        self._land()
        match fault:
            case CheckpointError():
                raise fault
            case Unacknowledged(error):
                raise error
            case None:
                return write.stored

    def _land(self):
        now = trio.current_time()
        while self._sent and self._sent[0].lands_at <= now:
            write = heapq.heappop(self._sent)
            stored = self._checkpoints.get(write.namespace)
            if write.instead_of is not None:
                is_wanted = stored == write.instead_of.progress
            elif stored is not None:
                old, new = stored.position, write.checkpoint.position
                is_later = old.token < new.token
                if new.epoch and old.epoch != new.epoch:
                    owned = max(old, new, key=lambda it: it.epoch)
                    is_later = owned is new if owned.backfill else is_later
                is_wanted = is_later and not write.only_first
            else:
                is_wanted = True
            if is_wanted:
                self._store(write.namespace, write.checkpoint)
                if write.is_first:
                    self._firsts[write.namespace] = replace(write.checkpoint, stream_seq=NO_MESSAGE)
            write.stored = self._checkpoints.get(write.namespace)

    def _store(self, namespace, checkpoint):
        self._checkpoints[namespace] = checkpoint
        self.writes.append(checkpoint)
