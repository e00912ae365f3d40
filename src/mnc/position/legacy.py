"""Convert the positions and buckets that earlier releases stored.

Everything that any release stored is still read. The module that decodes a record says what an
absent field means. This module has the forms that need code of their own, and each of them has a
fixture in `tests/stored/`:

| An earlier release stored | It is read as |
| --- | --- |
| a checkpoint without a current `record` | a `CheckpointWithoutRecord` |
| a marker without `store` | a marker whose bucket is adopted; see `adopted_generation_id` |
| a marker with `pausedBy` instead of `connector` | see `connector_of_pause` |
| a bucket without metadata or without a generation | the functions at the end of this module |

Large payloads without a listed name are the exception. They are repaired in place, by the sweep in
`mnc.nats.buckets.large_payloads`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from mnc.position.model import BucketGeneration, SavedCheckpoint, StreamPosition

# --- checkpoints ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointWithoutRecord(SavedCheckpoint):
    """A checkpoint that doesn't say where its quiet interval starts.

    Its writer only knew that the collection had no change since the marker at `stream_seq`.
    """

    def is_quiet_since(self, in_stream: StreamPosition) -> bool:
        """Return whether the stream still has the marker that the checkpoint names."""
        return self.stream_seq == in_stream.stream_seq


def has_current_record(document: Mapping[str, Any]) -> bool:
    """Return whether the field `record` of a checkpoint describes the checkpoint's position.

    A stored `token` may have advanced without `record`, so `record` repeats the token. The last
    release discards a `record` without that token, too.
    """
    record = document.get("record") or {}
    return bool(record.get("token") == document["token"])


def upgrade_checkpoint(
    document: Mapping[str, Any],
) -> tuple[type[SavedCheckpoint], Mapping[str, Any]]:
    """Return the type of a stored checkpoint, and the document without an outdated `record`."""
    if has_current_record(document):
        return SavedCheckpoint, document
    return CheckpointWithoutRecord, {**document, "record": {}}


# --- markers -------------------------------------------------------------------------------------


def connector_of_pause(fields: Mapping[str, Any]) -> str | None:
    """Return the connector's name from `pausedBy`, which is `<name>@<checkpoint collection>`."""
    return str(fields.get("pausedBy", "")).partition("@")[0] or None


def adopted_generation_id(
    in_stream: StreamPosition | None, checkpoints_id: str | None, digest: str
) -> str | None:
    """Return the id for a collection's first generation if its bucket needs no rebuild, or None.

    `checkpoints_id` is the id of the checkpoint collection to which the stream's position belongs.
    It is None if the position was written by a release without generations, or without a marker.
    The existing bucket already matches the events then, so the generation gets its digest as its
    id, which is how `adopts_bucket` recognises the case.
    """
    return digest if in_stream is not None and checkpoints_id is None else None


def id_for_pause(source: object, checkpoints_id: str | None) -> str | None:
    """Return the `checkpoints_id` for the marker that pauses a collection.

    `source` is the record from which the collection continues. A marker without an id has to stay
    without one, so that `adopted_generation_id` still applies when the collection is resumed.
    """
    lacks_id = isinstance(source, StreamPosition) and source.checkpoints_id is None
    return None if lacks_id else checkpoints_id


# --- key-value buckets ---------------------------------------------------------------------------


def adopts_bucket(generation: BucketGeneration, bucket_generation_id: str | None) -> bool:
    """Return whether a bucket without a stored generation needs no rebuild for `generation`."""
    return bucket_generation_id is None and generation.id == generation.digest


def is_own_bucket(
    sources: Sequence[Sequence[tuple[str, str]]], own_transforms: Sequence[tuple[str, str]]
) -> bool:
    """Return whether a bucket without metadata is a collection's, judging by its `sources`.

    The first releases with buckets wrote no metadata. `sources` has the subject transforms of each
    source. `own_transforms` are those that the collection would have in the first source's stream.
    """
    return len(sources) == 1 and sources[0] == own_transforms


def may_lack_payloads(*, has_metadata: bool) -> bool:
    """Return whether a bucket may refer to large payloads that have expired.

    The releases that wrote no metadata let those payloads expire with the events.
    """
    return not has_metadata
