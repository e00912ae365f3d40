"""Finds paused or failing collections whose position is about to fall off the oplog."""

from collections.abc import Mapping, Sequence
from typing import Final

from mnc.errors import (
    CheckpointError,
    PositionLostError,
    SourceError,
)
from mnc.model import ClusterTime, Namespace, ResumeToken
from mnc.mongo.change_stream import MongoChangeSource
from mnc.position.model import SavedCheckpoint

_LEAST_MARGIN_S: Final = 3600
"""How far the oplog has to reach back beyond a position, or half of the position's age."""


async def endangered(
    waiting: Mapping[Namespace, SavedCheckpoint | CheckpointError], source: MongoChangeSource
) -> Sequence[tuple[Namespace, ResumeToken, int]]:
    """Return those in danger with their position and its age in seconds, the oldest first.

    There are 20 at most. If MongoDB doesn't answer, which the lanes report, some may be missing.
    """
    found = []
    positions = sorted(
        (checkpoint.position.token, str(namespace), namespace)
        for namespace, checkpoint in waiting.items()
        if isinstance(checkpoint, SavedCheckpoint)
    )
    for token, _, namespace in positions[:20]:  # each takes a query of the oplog
        since = token.cluster_time.seconds
        try:
            now = (await source.current_token()).cluster_time.seconds
            margin_s = max((now - since) // 2, _LEAST_MARGIN_S)
            await source.check_history(ClusterTime(since - margin_s, 0))
        except PositionLostError:
            found.append((namespace, token, now - since))
        except SourceError:
            break
        else:
            break  # the others are younger
    return found
