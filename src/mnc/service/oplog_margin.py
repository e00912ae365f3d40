"""Finds paused or failing collections whose position is about to fall off the oplog."""

from collections.abc import Mapping, Sequence
from typing import Final

from mnc.errors import (
    CheckpointError,
    PositionLostError,
    SourceError,
)
from mnc.model import ClusterTime, Namespace, ResumeToken
from mnc.mongo.read.change_stream import MongoChangeSource
from mnc.position.model import SavedCheckpoint

_LEAST_MARGIN_S: Final = 3600
"""How far the oplog must reach back beyond a position for the position to be safe.

For a position older than two hours, the required margin is half of its age instead.
"""


async def endangered(
    waiting: Mapping[Namespace, SavedCheckpoint | CheckpointError], source: MongoChangeSource
) -> Sequence[tuple[Namespace, ResumeToken, int]]:
    """Return the collections whose position will soon leave the oplog, the oldest first.

    Each collection comes with its position and the position's age in seconds. At most 20 are
    returned. If MongoDB doesn't answer, the result may be incomplete; the lanes report that outage.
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
            break  # the remaining positions are newer
    return found
