"""Every kind of problem that mnc reports, with its severity, cause, remedy and runbook. Pure.

The part of the service that notices a problem describes it as a `Problem`, for as long as it lasts.
`mnc.service.health.problem_list` collects them, and every signal shows that one list: readiness,
`/status`, the web UI, the log, the notices, and the metric on which the alerts fire. `mnc check`
uses the same kinds, and the manual's table is generated from them.

So to report something new, add a `Kind`, and return it from the `problems` of the part that knows.
If no part knows, write a `Watch`, and add it in `mnc.service.build`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, Flag, auto
from typing import Final, Literal

from mnc.errors import MncError, Reason
from mnc.model import Namespace

Severity = Literal["critical", "warning", "info"]
"""`critical` means that changes don't arrive, are lost, or soon will be. A `warning` can wait until
working hours. `info` may be intended, so it causes neither an alert nor a notice."""

SEVERITIES: Final = ("critical", "warning", "info")


class Readiness(Enum):
    """How a problem affects `/readyz`."""

    UNAFFECTED = auto()
    UNREADY = auto()
    EXPLAINS = auto()
    """The problem is a likely cause of others, so it leads the reasons of an unready instance."""


class Repair(Flag):
    """What makes up for a loss. `mnc dismiss` ends any recorded loss without a repair."""

    NONE = 0
    SNAPSHOT = auto()
    """A snapshot of all documents that began after the loss."""
    REWIND = auto()
    """A rewind over the whole period of the loss."""
    AUTOMATIC = auto()
    """The settings may allow that snapshot without a request. This excludes a loss that is
    unproven, consists of duplicates, or concerns a consumer that may be abandoned."""


@dataclass(frozen=True)
class _Definition:
    severity: Severity
    cause: str
    remedy: str
    runbook: str
    """The anchor of a heading in docs/runbooks.md."""
    readiness: Readiness = Readiness.UNAFFECTED
    repair: Repair = Repair.NONE


_REPAIR: Final = (
    "run `mnc snapshot` for the collection to bring its consumers up to date, or `mnc dismiss` to "
    "accept the loss"
)


class Kind(Enum):
    """A kind of problem. Users' alerts and scripts rely on the names, so they never change."""

    # --- a collection doesn't advance -------------------------------------------------------------

    STARTING = _Definition(
        "info",
        "the instance or a collection is starting",
        "wait; with thousands of collections, a start takes longer",
        "an-instance-is-starting-or-stopping",
        Readiness.UNREADY,
    )
    STOPPING = _Definition(
        "info",
        "the instance is shutting down",
        "wait; its collections continue on another instance, or after its restart",
        "an-instance-is-starting-or-stopping",
        Readiness.UNREADY,
    )
    MONGO_UNAVAILABLE = _Definition(
        "critical",
        "MongoDB can't be reached, or has no primary",
        "check the servers and the route to them with `mnc check`",
        "mongodb-cant-be-reached",
        Readiness.UNREADY,
    )
    MONGO_REJECTS = _Definition(
        "critical",
        "MongoDB rejects the login or a command",
        "correct the credentials, or grant the privilege that the error names",
        "mongodb-rejects-a-request",
        Readiness.UNREADY,
    )
    CAPTURE_STALLED = _Definition(
        "critical",
        "a change stream doesn't advance, although nothing has failed",
        "check MongoDB's replication, and each shard",
        "a-change-stream-has-stalled",
        Readiness.UNREADY,
    )
    SNAPSHOT_BLOCKED = _Definition(
        "critical",
        "MongoDB rejects the queries of a snapshot or doesn't answer them, a document's `_id` "
        "exceeds 46 KiB, or the collection is replaced again and again; in the last case, the "
        "instance stays ready",
        "check that MongoDB is up and not overloaded, or run `mnc snapshot --cancel`",
        "a-snapshot-is-blocked",
        Readiness.UNREADY,
    )
    POSITION_LOST = _Definition(
        "critical",
        "MongoDB can't resume from a collection's position",
        "run `mnc forget` and then `mnc snapshot`, or set MONGO_ON_HISTORY_LOST and restart mnc",
        "the-oplog-has-lost-unread-changes",
        Readiness.UNREADY,
    )
    PUBLISH_FAILING = _Definition(
        "critical",
        "JetStream doesn't acknowledge a collection's events",
        "check NATS and the route to it with `mnc check`",
        "the-stream-doesnt-answer",
        Readiness.UNREADY,
    )
    NATS_REJECTS = _Definition(
        "critical",
        "NATS rejects a request",
        "grant the permission, or change the stream as the error says",
        "nats-rejects-a-request",
        Readiness.UNREADY,
    )
    STREAM_FULL = _Definition(
        "critical",
        "the stream, its account or its server has no room for events",
        "raise the limit, or remove messages",
        "the-stream-is-full",
        Readiness.UNREADY,
    )
    EVENT_BLOCKED = _Definition(
        "critical",
        "a collection waits at an event that can't be read or published",
        "change the limit or the setting that the error names",
        "an-event-blocks-a-collection",
        Readiness.UNREADY,
    )
    FIELD_EXPOSED = _Definition(
        "critical",
        "a collection is stopped, because its messages would reveal what the settings hide",
        "correct the setting that the message names, and restart mnc",
        "a-hidden-field-would-be-published",
        Readiness.UNREADY,
    )
    COLLECTION_FAILING = _Definition(
        "critical",
        "a collection fails with an error that no other problem code covers",
        "mnc retries; the log has the details",
        "a-collection-keeps-restarting",
        Readiness.UNREADY,
    )

    # --- data is about to be lost -----------------------------------------------------------------

    OPLOG_ENDING = _Definition(
        "critical",
        "unpublished changes will soon leave the oplog",
        "resume the collection or fix what delays it, or enlarge the oplog with replSetResizeOplog",
        "time-left-in-the-oplog",
    )
    LAG_HIGH = _Definition(
        "warning",
        "lag is high: changes wait for more than a minute",
        "a backlog drains by itself; if the lag keeps growing, check the link to NATS and "
        "MongoDB's replication",
        "a-collection-lags",
    )
    CONSUMER_BEHIND = _Definition(
        "warning",
        "retention will soon remove events that a durable consumer hasn't acknowledged",
        "start or fix the consumer's service, extend the stream's retention, or delete the "
        "consumer if it is abandoned",
        "consumers-that-fall-behind",
    )
    CONSUMER_STUCK = _Definition(
        "warning",
        "a worker or another durable consumer hasn't got past a change for a minute",
        "find the cause in its log, and with `mnc workers show NAME`",
        "a-worker-is-stuck",
    )
    CONSUMER_STOPPED = _Definition(
        "warning",
        "changes wait for a worker or another durable consumer that is not running",
        "start or restart its service, or run `mnc workers remove NAME` if it is abandoned",
        "a-worker-isnt-running",
    )
    CONSUMER_CUT_OFF = _Definition(
        "warning",
        "a consumer misses a collection's events, because the collection's stream, subjects or "
        "partitions have changed",
        "undo the change of the settings, or move or repartition the consumer",
        "a-consumer-is-cut-off",
    )
    CONSUMER_SLOW = _Definition(
        "warning",
        "a worker is more than a minute behind, and isn't catching up",
        "check its log for failures and restarts; otherwise raise its concurrency or its batch "
        "size, or speed up its handler",
        "a-worker-is-too-slow",
    )
    CONSUMER_AT_RISK = _Definition(
        "warning",
        "a durable consumer can lose events, because it receives the position markers of a work "
        "queue or of a stream with a limit per subject",
        "give the consumer a filter that excludes the markers, such as `cs.>`",
        "a-consumer-receives-the-position-markers",
    )
    MARKERS_PILING_UP = _Definition(
        "warning",
        "superseded position markers pile up in a stream, because removing them could make a "
        "consumer lose events",
        "give the consumer a filter that excludes the markers, such as `cs.>`",
        "a-consumer-receives-the-position-markers",
    )
    CONSUMER_RECEIVES_MARKERS = _Definition(
        "info",
        "a durable consumer receives the position markers, which can delay its redeliveries",
        "give the consumer a filter that excludes the markers, such as `cs.>`",
        "a-consumer-receives-the-position-markers",
    )
    CONSUMERS_UNKNOWN = _Definition(
        "info",
        "mnc can't see the stream's consumers, so it can't warn before they lose events",
        "grant the optional permission to list consumers",
        "consumers-that-fall-behind",
    )
    STREAM_FILLING = _Definition(
        "warning",
        "a stream will be full within three days",
        "raise NATS_STREAM_MAX_BYTES, or shorten NATS_STREAM_MAX_AGE",
        "the-stream-is-full",
    )

    # --- data is lost -----------------------------------------------------------------------------

    OPLOG_OVERRUN = _Definition(
        "critical",
        "the position has left the oplog, so any changes that were waiting are lost",
        "run `mnc forget` for the collection to continue from now, and then `mnc snapshot`",
        "the-oplog-has-lost-unread-changes",
    )
    CHANGES_SKIPPED = _Definition(
        "critical",
        "changes were skipped, because they had left the oplog or because `mnc forget` was run",
        _REPAIR,
        "repair-or-dismiss-a-loss",
        repair=Repair.SNAPSHOT | Repair.REWIND | Repair.AUTOMATIC,
    )
    STREAM_LOST = _Definition(
        "critical",
        "the stream was lost or recreated, with any events that consumers had not read",
        "first start the workers and create the other consumers that the new stream lacks; "
        f"then {_REPAIR}",
        "the-stream-was-lost",
        repair=Repair.SNAPSHOT | Repair.AUTOMATIC,
    )
    CHANGES_UNCERTAIN = _Definition(
        "warning",
        "changes may have been skipped, because checkpoints were missing, the stream or the globs "
        "were changed, MONGO_URI named a shard, or a collection was renamed to a new name",
        "run `mnc snapshot` for the affected collections, or `mnc dismiss` to accept the loss; a "
        "loss that names no collection ends only with `mnc dismiss --discovery`",
        "changes-may-have-been-skipped",
        repair=Repair.SNAPSHOT | Repair.REWIND,
    )
    DISCOVERY_SKIPPED = _Definition(
        "warning",
        "discovery skipped a gap in the oplog, and missed any collection that was both created "
        "and dropped in it",
        "these collections can't be recovered; run `mnc dismiss --discovery`",
        "repair-or-dismiss-a-loss",
    )
    EVENTS_REPEATED = _Definition(
        "warning",
        "events may have been published twice, because the stream no longer showed how far the "
        "collection had been published",
        "check the consumers that aren't idempotent, and then run `mnc dismiss` for the collection",
        "repair-or-dismiss-a-loss",
        repair=Repair.SNAPSHOT,
    )
    IMAGE_MISSING = _Definition(
        "warning",
        "deletes or updates were published without the fields for their subjects or headers, "
        "because their pre- or post-images had expired or were never recorded",
        "enable pre- and post-images, or raise MongoDB's expireAfterSeconds for them; correct the "
        "consumers that rely on those fields, and then run `mnc dismiss` for the collection",
        "missing-pre--and-post-images",
        repair=Repair.NONE,  # a snapshot has no deletes to replace those with a wrong subject
    )
    CONSUMER_LOST_EVENTS = _Definition(
        "critical",
        "events were removed before a durable consumer acknowledged them",
        "start or fix the consumer's service, and then run `mnc rewind` to the start of the "
        "period, or `mnc snapshot` if the current documents are enough (both reach all consumers); "
        "to accept the loss, run `mnc dismiss`; to delete an abandoned consumer, run `mnc workers "
        "remove`",
        "consumers-that-fall-behind",
        repair=Repair.SNAPSHOT | Repair.REWIND,
    )
    DEAD_LETTERS = _Definition(
        "warning",
        "dead letters: events that could not be published",
        "run `mnc dead-letters` to see the cause, fix it, and republish the documents with `mnc "
        "dead-letters retry --all`",
        "dead-letters",
    )

    # --- servers ----------------------------------------------------------------------------------

    NATS_UNREACHABLE = _Definition(
        "critical",
        "NATS can't be reached",
        "check the server, NATS_SERVER_URL and the credentials with `mnc check`",
        "nats-cant-be-reached",
        Readiness.EXPLAINS,
    )
    STREAM_UNAVAILABLE = _Definition(
        "critical",
        "a stream doesn't answer, has no leader, or is gone",
        "start the missing NATS servers: a stream needs a majority of its replicas",
        "the-stream-doesnt-answer",
        Readiness.EXPLAINS,
    )
    REPLICA_OFFLINE = _Definition(
        "warning",
        "a stream works, but one of its replicas is offline",
        "start or replace the missing NATS server before you restart another one",
        "a-replica-of-the-stream-is-offline",
    )
    SINGLE_REPLICA = _Definition(
        "warning",
        "a stream that mnc created in a NATS cluster has only one replica",
        "once three servers are online, set NATS_STREAM_REPLICAS=3 and restart mnc; to keep one "
        "replica, set it to 1",
        "the-stream-has-only-one-replica",
    )
    MONGO_DELAYED = _Definition(
        "warning",
        "MongoDB's replication holds changes back",
        "use rs.status() to find members that are down or lagging",
        "replication-holds-changes-back",
        Readiness.EXPLAINS,
    )
    CHECKPOINT_FAILING = _Definition(
        "warning",
        "checkpoints can't be written",
        "check MongoDB, and the privileges on the checkpoint collection",
        "mongodb-rejects-a-request",
    )
    DISCOVERY_FAILING = _Definition(
        "critical",
        "new collections can't be found",
        "fix the error before discovery's position leaves the oplog",
        "new-collections-cant-be-found",
        Readiness.UNREADY,
    )
    BUCKET_OUT_OF_SYNC = _Definition(
        "critical",
        "a key-value bucket may be out of sync",
        "raise the bucket's limit, or grant the permission that the error names",
        "a-key-value-bucket-is-out-of-sync",
        Readiness.UNREADY,
    )

    # --- the cluster ------------------------------------------------------------------------------

    NO_QUORUM = _Definition(
        "critical",
        "the cluster has no leader, so the collections of missing instances aren't published",
        "start the missing instances; until then, nobody publishes their collections",
        "the-cluster-has-no-leader",
        Readiness.UNREADY,
    )
    INSTANCE_SILENT = _Definition(
        "warning",
        "an instance is not responding",
        "read the end of its log, fix the cause, such as a full disk, and restart it",
        "an-instance-doesnt-respond",
    )
    INSTANCE_MISMATCHED = _Definition(
        "warning",
        "an instance can't join the cluster",
        "give all instances the same cluster size, default database and stream",
        "an-instance-cant-join-the-cluster",
    )

    # --- settings ---------------------------------------------------------------------------------

    SETTINGS_DIFFER = _Definition(
        "warning",
        "the instances' settings differ, so a collection's messages depend on which instance "
        "publishes it",
        "finish the rolling restart, or compare `mnc config` on the instances and correct the "
        "wrong ones",
        "instances-with-different-settings",
    )
    SETTINGS_PENDING = _Definition(
        "warning",
        "a change of the settings file isn't in effect",
        "correct the file, or restart mnc",
        "a-changed-settings-file-isnt-in-effect",
    )
    RETENTION_DIFFERS = _Definition(
        "warning",
        "a stream or a bucket differs from the retention settings",
        "change the stream or the setting",
        "the-retention-differs-from-the-settings",
    )
    COLLECTION_MISSING = _Definition(
        "info",
        "the collection doesn't exist",
        "if it should exist, check MONGO_WATCH_COLLECTIONS and the default database; "
        "if it was renamed, watch the new name and run `mnc snapshot` for it; "
        "otherwise mnc watches it from its first document on",
        "a-watched-collection-doesnt-exist",
    )
    IMAGES_DISABLED = _Definition(
        "critical",
        "a collection doesn't record the pre- and post-images that the settings require, so its "
        "next update or delete can stop it",
        "enable them at once with the `collMod` command in the message, and make the application "
        "create its collections with them",
        "missing-pre--and-post-images",
    )
    IMAGES_UNAVAILABLE = _Definition(
        "warning",
        "a collection doesn't record the pre- and post-images that the settings ask for, so its "
        "changes are published without them",
        "enable them with the `collMod` command in the message; if no consumer needs them, stop "
        "asking for them in the collection's section",
        "missing-pre--and-post-images",
    )
    FILTER_INEFFECTIVE = _Definition(
        "warning",
        "a filter, an exclusion or a setting that names a field can't have its intended effect",
        "correct the setting, and check the result with `mnc check` and `mnc preview`; if a "
        "report about a field is a false alarm, run `mnc dismiss` with --fields",
        "filters-without-their-intended-effect",
    )
    SELECTION_INVALID = _Definition(
        "critical",
        "an entry of MONGO_WATCH_COLLECTIONS can't be watched",
        "correct the entry",
        "a-collection-cant-be-watched",
        Readiness.UNREADY,
    )
    CHECKPOINTS_SHARED = _Definition(
        "critical",
        "two connectors interfere with each other, because they share a checkpoint collection",
        "set MONGO_RESUME_TOKENS_COLLECTION to another name for one of them",
        "connectors-that-share-a-checkpoint-collection",
        Readiness.UNREADY,
    )

    def __init__(self, definition: _Definition) -> None:
        self.code = self.name.lower()
        self.severity: Severity = definition.severity
        self.cause = definition.cause
        self.remedy = definition.remedy
        """The remedy for a problem that has no more specific one."""
        self.runbook = f"docs/runbooks.md#{definition.runbook}"
        self.readiness = definition.readiness
        self.repair = definition.repair


KINDS: Final[Mapping[str, Kind]] = {kind.code: kind for kind in Kind}

TRANSITIONS: Final = (Kind.STARTING, Kind.STOPPING)
"""The kinds that only matter for readiness."""

_KIND_OF_ERRORS: Final = {
    "source_unavailable": Kind.MONGO_UNAVAILABLE,
    "checkpoint_unavailable": Kind.MONGO_UNAVAILABLE,
    "source_refused": Kind.MONGO_REJECTS,
    "source_limit": Kind.MONGO_REJECTS,
    "checkpoint_refused": Kind.MONGO_REJECTS,
    "snapshot_refused": Kind.SNAPSHOT_BLOCKED,
    "position_lost": Kind.POSITION_LOST,
    "position_foreign": Kind.POSITION_LOST,
    "sink_unavailable": Kind.PUBLISH_FAILING,
    "outcome_unknown": Kind.PUBLISH_FAILING,
    "sink_refused": Kind.NATS_REJECTS,
    "stream_full": Kind.STREAM_FULL,
    "event_too_large": Kind.EVENT_BLOCKED,
    "image_missing": Kind.EVENT_BLOCKED,
    "pipeline_refused": Kind.EVENT_BLOCKED,
    "field_exposed": Kind.FIELD_EXPOSED,
    "payload_too_large": Kind.EVENT_BLOCKED,
}


def kind_of(error: MncError) -> Kind:
    """Return the kind of problem that an error is if it keeps a collection from advancing."""
    return _KIND_OF_ERRORS.get(error.kind, Kind.COLLECTION_FAILING)


@dataclass(frozen=True, init=False)
class Problem:
    """A problem that exists now. Its text never contains a secret or a document.

    Problems with the same text are shown as one, with the names of their collections. So whatever
    differs between collections belongs in `state`.
    """

    kind: Kind
    reason: Reason
    collection: Namespace | None
    state: str
    """The effect on the collection, such as "is stopped"; may be empty."""
    subject: str
    """The name of the affected collection, consumer or instance; may be empty."""

    def __init__(
        self,
        kind: Kind,
        why: Reason | MncError | str = "",
        *,
        collection: Namespace | None = None,
        state: str = "",
        subject: str = "",
    ) -> None:
        """`why` replaces the kind's cause, and also its remedy unless it is a plain string."""
        if not isinstance(why, Reason | MncError):
            why = Reason(why or kind.cause, kind.remedy)
        vars(self).update(  # a frozen instance rejects assignments
            kind=kind,
            reason=Reason(why.message, why.remedy),
            collection=collection,
            state=state,
            subject=subject if collection is None else str(collection),
        )

    @property
    def message(self) -> str:
        """What is wrong."""
        return self.reason.message

    @property
    def remedy(self) -> str:
        """What to do; never empty."""
        return self.reason.remedy or self.kind.remedy

    @property
    def sentence(self) -> str:
        """The whole problem in one line, beginning with its collection if it has one."""
        if self.collection is None:
            return str(self.reason)
        if self.kind in TRANSITIONS:
            return f"{self.collection} {self.reason}"
        return f"{f'{self.collection} {self.state}'.rstrip()}: {self.reason}"
