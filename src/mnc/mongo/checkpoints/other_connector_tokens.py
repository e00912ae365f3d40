"""Read the resume tokens that an earlier connector stored, for `mnc migrate`."""

from dataclasses import dataclass
from typing import Any, Final

import trio
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from mnc.errors import CheckpointRefusedError
from mnc.model import (
    ResumeToken,
)
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import UNAUTHORIZED, checkpoint_error

_NOTHING: Final[dict[str, Any]] = {"documents": 0, "readable": 0, "newest": None}

_SUMMARY: list[dict[str, Any]] = [
    # mnc's own documents may be in the same collection, but have other ids.
    {"$match": {"_id": {"$type": "objectId"}}},
    {"$set": {"text": {"$cond": [{"$eq": [{"$type": "$value"}, "string"]}, "$value", ""]}}},
    # A token begins with a cluster time, whose type is 0x82.
    {"$set": {"is_token": {"$regexMatch": {"input": "$text", "regex": "^82[0-9A-F]{16,}$"}}}},
    {
        "$group": {
            "_id": None,
            "documents": {"$sum": 1},
            "readable": {"$sum": {"$cond": ["$is_token", 1, 0]}},
            "newest": {"$max": {"$cond": ["$is_token", "$text", None]}},
        }
    },
]


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierTokens:
    """A summary of the collection in which an earlier connector stored its resume tokens."""

    place: str
    """The collection's full name, `database.collection`."""
    documents: int
    unreadable: int
    """How many documents have no resume token in `value`."""
    newest: ResumeToken | None
    """The token of the latest event, which needn't be in the document written last."""


async def earlier_tokens(connection: MongoConnection, place: str) -> EarlierTokens:
    """Read the resume tokens of an earlier connector from `place` (`DATABASE.COLLECTION`).

    That connector wrote a document `{_id: ObjectId, value: "82..."}` for each event that it
    published, either to a capped collection or without ever removing any. The greatest token shows
    how far it got. The last document doesn't, because two instances may have written at the same
    time.

    Raises CheckpointError.

    Cancellation: returns at once. The server may continue the query.
    """
    database, _, name = place.partition(".")
    documents = connection.client[database].get_collection(
        name, read_preference=ReadPreference.PRIMARY, read_concern=ReadConcern("majority")
    )
    try:
        found = await connection.run_in_thread(
            lambda: next(documents.aggregate(_SUMMARY), _NOTHING),
            limiter=trio.CapacityLimiter(1),
        )
    except PyMongoError as error:
        if isinstance(error, OperationFailure) and error.code == UNAUTHORIZED:
            raise CheckpointRefusedError(
                f"the user in MONGO_URI may not read {place}",
                remedy="grant the `read` role on that database",
                code=error.code,
            ) from error
        raise checkpoint_error(error) from error
    return EarlierTokens(
        place=place,
        documents=found["documents"],
        unreadable=found["documents"] - found["readable"],
        newest=None if found["newest"] is None else ResumeToken(found["newest"]),
    )
