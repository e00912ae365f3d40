"""The inputs of both phases of a start. Everything else has to be asked for; see `questions`."""

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import NamedTuple

from mnc.errors import CheckpointUnavailableError, MncError
from mnc.model import SINGLE_INSTANCE, Epoch, LostHistory, Namespace
from mnc.position.model import UNKNOWN_HIDING, Hiding, SavedCheckpoint, StreamPosition
from mnc.position.requests import NO_REQUESTS, Requests
from mnc.position.retirement import RetirementRecord
from mnc.position.snapshots import Cause, SnapshotSetting, begins_snapshot


class Stored(NamedTuple):
    """A collection's records for its present stream, to be read in the order of these fields.

    A previous owner may publish and save a checkpoint between the reads, which looks as if the
    stream had lost messages. That is safe: the checkpoint is moved back, which invariant 4 allows,
    and at worst a bucket is rebuilt. A retirement stores its record before it deletes the
    checkpoint, so if a retirement has deleted the checkpoint, the later read finds the record.
    """

    in_stream: StreamPosition | None = None
    checkpoint: SavedCheckpoint | None = None
    requests: Requests = NO_REQUESTS
    retirement: RetirementRecord | None = None
    is_removed: bool = False
    """Whether retention has removed the messages up to the checkpoint. The start derives this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The inputs of a start that aren't stored: identity, settings, and the previous error."""

    namespace: Namespace
    connector: str | None = None
    """RAFT_CLUSTER_NAME, by which a connector recognises its own markers in other streams."""
    servers: tuple[str, ...] = ()
    """The servers in MONGO_URI, as in `Marker`."""
    epoch: Epoch = SINGLE_INSTANCE
    """A single instance has epoch 0. It can take over from any owner, and any owner from it."""
    snapshot_setting: SnapshotSetting = "never"
    lost_history: LostHistory = "stop"
    """What to do if the position in this stream has left the oplog. Relocation ignores this.

    "stop" stops the collection. "now" skips the gap, and "snapshot" also takes a snapshot.
    None of them takes over another MongoDB's marker; see `foreign.check_mongodb` and
    `foreign.check_address`.

    An ordinary start doesn't check the oplog. The lane fails first, and the next start gets that
    error in `after` and applies this setting.
    """
    has_versions: bool = True
    """Whether a document can have several messages. False if only inserts are published, as for a
    transactional outbox."""
    bucket_digest: str | None = None
    """A digest of the settings that shape events; None without a key-value bucket."""
    filter_digest: str | None = None
    """A digest of the query and the update filter, which begins with FILTER_DIGEST. None without
    these settings, or unless a snapshot has to follow when they change."""
    equivalent_filters: AbstractSet[str] | None = None
    """The values of `Origin.filters` that publish the same documents as the present settings. None
    if they aren't known."""
    hiding: Hiding = UNKNOWN_HIDING
    searched_in: str | None = None
    """The database whose discovery may retire the collection; None if the settings list the
    collection by name."""
    after: MncError | None = None
    """The error that ended the collection's previous lane in this process."""
    follows_data_loss: bool = False
    """Whether an earlier plan of this start contained `SuspectDataLoss`."""

    def begins_snapshot(self, cause: Cause) -> bool:
        """See `mnc.position.snapshots`."""
        return begins_snapshot(
            cause,
            setting=self.snapshot_setting,
            lost_history=self.lost_history,
            has_versions=self.has_versions,
        )

    @property
    def digest(self) -> str | None:
        """The digest of the collection's generation. A bucket's digest covers the filters, too."""
        return self.bucket_digest or self.filter_digest


def is_retired(stored: Stored, policy: Policy) -> bool:
    """Return whether a retirement makes the checkpoint obsolete, or explains its absence."""
    if stored.retirement is None or policy.searched_in is None:
        return False
    found_after = None if stored.checkpoint is None else stored.checkpoint.found_after
    return stored.retirement.is_obsolete(policy.namespace, found_after)


def check_not_retired(stored: Stored, policy: Policy) -> None:
    """Raise CheckpointUnavailableError if the collection `is_retired`."""
    if is_retired(stored, policy):
        raise CheckpointUnavailableError(
            "the collection was dropped and mnc has stopped tracking it, or its checkpoint was "
            "deleted",
            remedy="if the collection exists and this error persists, restart mnc",
        )
