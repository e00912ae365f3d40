"""Find out whether a rename onto a new name brings documents that consumers already had.

`mnc.position.new_names` has the rule. Only the lane of the previous name knows whether it has
published a document, and that lane may lag, run on another instance, or not be discovered yet. So
its checkpoint decides, at the latest when that has passed the rename.
"""

from dataclasses import dataclass
from typing import Final

import trio

from mnc.errors import PreviousNameError
from mnc.lane.settings import LaneSettings
from mnc.model import DISCOVERY_NAME, Namespace, ResumeToken
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.position.new_names import was_published_at
from mnc.problems import Kind

_POLL_S: Final = 0.2

_PATIENCE_S: Final = 20.0
"""After this time, the lane fails and restarts, so that its wait is reported."""


@dataclass(frozen=True, kw_only=True)
class Renames:
    """Judges the renames onto one collection's name while that name is new."""

    namespace: Namespace
    store: MongoCheckpointStore
    settings: LaneSettings

    async def begins_snapshot(self, previous: Namespace | None, token: ResumeToken) -> bool:
        """Return whether a snapshot follows the event with this token. Raises CheckpointError.

        `previous` is None if the event isn't a rename. If the snapshot could reveal what the
        settings of `previous` have kept out of the stream, a loss is recorded in its place.
        """
        if self.settings.of(self.namespace).takes_snapshots:
            return True
        if previous is None or not self.settings.is_watched(previous):
            return False
        if not await self._was_published(previous, token):
            return False
        if self.settings.publishes_more(self.namespace, than=previous):
            await self.store.losses.record(
                Kind.CHANGES_UNCERTAIN, self.namespace, since_s=token.seconds, until_s=token.seconds
            )
            return False
        return True

    async def _was_published(self, previous: Namespace, token: ResumeToken) -> bool:
        database = self.settings.searched_in(previous)
        discovery = None if database is None else Namespace(database, DISCOVERY_NAME)
        with trio.move_on_after(_PATIENCE_S):
            while True:
                # In this order, because discovery stores a new checkpoint before its own position,
                # and a retirement record before it deletes a checkpoint.
                searched = discovery and await self.store.load(discovery)
                checkpoint = await self.store.load(previous)
                retirement = discovery and await self.store.discovery.load_retirement(discovery)
                answer = was_published_at(token, previous, checkpoint, searched, retirement)
                if answer is not None:
                    return answer
                await trio.sleep(_POLL_S)
        raise PreviousNameError(
            f"the collection was renamed from {previous}, and waits until that name's earlier "
            "changes are published",
            remedy="if that collection is paused or stopped, resume or repair it",
        )
