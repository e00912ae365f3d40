"""Decide how the stream behind a key-value bucket must be configured. No I/O.

A bucket is a stream that sources from the event stream. Subject transforms map each document's
events to one key, named after the document's id; the only other keys are OWN_KEYS. The bucket's
metadata records its collection, its generation, and the sequence number at which the current source
was set, so that any instance can check whether the bucket is still right.

nats-server remembers how far it has sourced by the source's name and transforms. That position is
wrong if the event stream was recreated or replaced in the meantime. To make the server discard that
position, each new source gets an extra transform with a unique number, for a subject that never has
messages.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from mnc.config import Retention, Settings
from mnc.encode.subject import SubjectTemplate
from mnc.errors import SinkRefusedError
from mnc.model import NO_MESSAGE, Namespace, StreamSeq
from mnc.nats.config.stream_config import moves
from mnc.position import legacy
from mnc.position.model import BucketGeneration
from mnc.quoting import shell_word

BOUNDARY_KEYS: Final = {
    "drop": "=gone",
    "rename": "=gone",
    "dropDatabase": "=gone",
    "snapshotBegin": "=begin",
    "snapshotEnd": "=end",
}
"""Operations that concern the whole collection, and their keys."""

EXPIRING_KEY: Final = "=expiring"
"""The key that records how far tombstones have been given a TTL; see `kv_bucket.Expiring`."""

OWN_KEYS: Final = frozenset({*BOUNDARY_KEYS.values(), EXPIRING_KEY})
"""The keys of `mnc` itself. In a document's key, `=` only precedes digits or capital letters."""

OF_DOCUMENTS: Final = ("insert", "update", "replace", "delete", "read")
"""Operations that concern a single document; `read` is a document from a snapshot."""

_COLLECTION: Final = "mnc.collection"
_CREATED: Final = "mnc.stream_created"
_NUMBER: Final = "mnc.source"
_SINCE: Final = "mnc.since"
_GENERATION: Final = "mnc.form"

_NEEDED: Final[Mapping[str, Any]] = {
    "max_age": 0,
    "max_msgs": -1,
    "max_msg_size": -1,
    "discard": "new",
    "allow_rollup_hdrs": True,
}
"""The stream settings that a bucket can't do without.

Without them, a bucket would lose documents, stall forever on a document that is too large, or
reject the purge of a key.
"""

_SHORTEST_WINDOW_NS: Final = 100_000_000
"""The bucket's duplicate window, which is the shortest that NATS allows.

Snapshots in two event streams can have the same message ids, and the bucket must store both.
"""


def bucket_name(template: str, collection: str) -> str:
    """Return the name of a collection's bucket. `template` contains `{collection}`."""
    return legal_name(template.replace("{collection}", collection), cut_at=200)


def legal_name(name: str, *, cut_at: int) -> str:
    """Return a valid bucket name. If `name` has to be changed, a digest keeps it unique."""
    if re.fullmatch(r"[A-Za-z0-9_-]{1,200}", name):
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:16]
    return f"{re.sub('[^A-Za-z0-9_-]', '-', name)[:cut_at]}-{digest}"


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamInfo:
    """The parts of STREAM.INFO that matter here, for a bucket or for the event stream."""

    config: Mapping[str, Any]
    created: str = ""
    """The creation time, which distinguishes the stream from an earlier one of the same name."""
    messages: int = 0
    last_seq: StreamSeq = NO_MESSAGE
    bytes: int = 0
    waiting: int = 0
    """The source lag: how many messages of its source a bucket hasn't stored yet."""
    silent_s: float = 0
    """How long a bucket has heard nothing from its source, unless nats-server reports an error."""

    @classmethod
    def of(cls, info: Mapping[str, Any]) -> Self:
        """Read the answer to STREAM.INFO."""
        state, sources = info["state"], info.get("sources") or ()
        silences_ns = [source["active"] for source in sources if not source.get("error")]
        return cls(
            config=info["config"],
            created=info["created"],
            messages=state["messages"],
            last_seq=StreamSeq(state["last_seq"]),
            bytes=state["bytes"],
            waiting=sum(source["lag"] for source in sources),
            silent_s=max(silences_ns, default=0) / 1e9,
        )

    @property
    def is_noted(self) -> bool:
        """Whether a bucket's metadata names its collection."""
        return _COLLECTION in _metadata(self.config)

    @property
    def generation_id(self) -> str | None:
        """The id of the generation with which a bucket was filled, if it has stored one."""
        return _metadata(self.config).get(_GENERATION)

    @property
    def since(self) -> StreamSeq:
        """The bucket's last sequence number when its current source was set."""
        return StreamSeq(_noted_number(self.config, _SINCE))

    @property
    def source_number(self) -> int:
        """How many times a bucket has been given a new source."""
        return _noted_number(self.config, _NUMBER)

    @property
    def copied_from(self) -> StreamSeq:
        """The sequence number in the event stream at which the bucket's source starts."""
        sources = _sources(self.config)
        return StreamSeq((sources and sources[0].get("opt_start_seq")) or 1)

    def is_stuck(self, earlier: Self, *, largest_bytes: int) -> bool:
        """Return whether a bucket is full and has stored nothing since `earlier`, despite lag."""
        has_room = not 0 < self.config.get("max_bytes", -1) < self.bytes + largest_bytes
        return bool(self.waiting) and self.last_seq == earlier.last_seq and not has_room


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedBucket:
    """The bucket that a collection should have."""

    name: str
    collection: str
    """The collection's key, as in subjects; see `Namespace.key`."""
    namespace: str
    """The collection's full name, `database.collection`."""
    stream: str
    """The stream with the collection's events."""
    template: SubjectTemplate = SubjectTemplate()  # noqa: RUF009 - frozen
    """The subject template of the collection's events."""
    retention: Retention = Retention()  # noqa: RUF009 - frozen
    """The retention of the event stream, which the bucket follows except for the maximum age."""

    @classmethod
    def of(cls, settings: Settings, namespace: Namespace) -> Self | None:
        """Return the bucket of a collection; None if it should have none."""
        own, collection = settings.for_collection(namespace), settings.key_of(namespace)
        if not own.nats_kv_bucket:
            return None
        return cls(
            name=bucket_name(own.nats_kv_bucket, collection),
            collection=collection,
            namespace=str(namespace),
            stream=own.nats_stream_name,
            template=settings.template_of(own),
            retention=settings.retention_of(own.nats_stream_name),
        )

    @property
    def bucket_stream(self) -> str:
        """The name of the bucket's own stream."""
        return f"KV_{self.name}"

    @property
    def keys(self) -> str:
        """The prefix of the subjects of all keys."""
        return f"$KV.{self.name}"

    def events(self, operation: str) -> str:
        """Return a subject filter for the collection's events with this operation."""
        return self.template.matching(self.stream, self.collection, operation=operation)


class BucketPlan(NamedTuple):
    """The result of `plan_bucket`: a configuration to store, an error to raise, both or neither."""

    config: Mapping[str, Any] | None = None
    """The configuration to store; None if the bucket already has it."""
    is_needed: bool = True
    """Whether the bucket would be wrong without `config`, rather than merely outdated."""
    refusal: SinkRefusedError | None = None
    """Why the bucket can't be kept equal to its collection, if it can't."""


def plan_bucket(
    wanted: WantedBucket,
    found: StreamInfo | None,
    events: StreamInfo,
    *,
    generation: BucketGeneration,
    has_ttls: bool = True,
    is_sound: bool = True,
    was_right: bool = False,
    has_payloads: bool = False,
) -> BucketPlan:
    """Decide how to create or correct a bucket so that it is filled from the stream `events`.

    `found` is the bucket's stream, or None if it doesn't exist. The bucket needs a new source if it
    was filled in another generation, or if `is_sound` is false, which means that it has missed
    events. A new source starts at the generation's first event.

    - `has_ttls`: the servers support a TTL per message.
    - `was_right`: the bucket had the right source, and no backup has been restored since. So a
      different source now means that another connector has taken it over.
    - `has_payloads`: large documents were stored in the payload bucket, and may have expired there.
    """
    refusal = _unusable(events.config, wanted.template)
    ttls = {"allow_msg_ttl": True} if has_ttls else {}

    def noted(number: int, since: StreamSeq) -> Mapping[str, str]:
        return {
            **_metadata(found.config if found else {}),
            _COLLECTION: wanted.namespace,
            _CREATED: events.created,
            _NUMBER: str(number),
            _SINCE: str(since),
            _GENERATION: generation.id,
        }

    if found is None:
        new = _new_config(wanted, events, generation) | ttls | {"metadata": noted(0, NO_MESSAGE)}
        return BucketPlan(new) if refusal is None else BucketPlan(refusal=refusal)
    if taken := _taken(found, wanted, was_right=was_right):
        return BucketPlan(refusal=taken)
    config = {**found.config, **_NEEDED}
    if not found.is_noted:
        config["metadata"] = noted(0, NO_MESSAGE)
    generation_id = found.generation_id
    if legacy.adopts_bucket(generation, generation_id):
        config["metadata"] = {**_metadata(config), _GENERATION: generation.id}
        generation_id = generation.id
    if refusal is not None:
        # Stop sourcing, so that the bucket isn't corrupted. It gets a new source once the event
        # stream is fixed.
        config["sources"] = None
        return BucketPlan(config if _sources(found.config) else None, refusal=refusal)
    is_right = (
        is_sound and generation_id == generation.id and _is_filled_from(found, events, wanted)
    )
    is_needed = not is_right or any(found.config.get(name) != _NEEDED[name] for name in _NEEDED)
    if not is_right or (has_payloads and legacy.may_lack_payloads(has_metadata=found.is_noted)):
        number = found.source_number + 1
        config["sources"] = [_source(wanted, generation, number=number)]
        config["metadata"] = noted(number, found.last_seq)
    config |= {"duplicate_window": _SHORTEST_WINDOW_NS, **ttls}
    return BucketPlan(None if config == found.config else config, is_needed)


def _new_config(
    wanted: WantedBucket, events: StreamInfo, generation: BucketGeneration
) -> dict[str, Any]:
    return {
        **_NEEDED,
        "name": wanted.bucket_stream,
        "description": f"The documents of {wanted.collection}, kept by mnc",
        "subjects": [f"{wanted.keys}.>"],
        "sources": [_source(wanted, generation, number=0)],
        "max_msgs_per_subject": 1,
        "max_bytes": wanted.retention.max_bytes or -1,
        "duplicate_window": _SHORTEST_WINDOW_NS,
        "storage": events.config.get("storage", "file"),
        "num_replicas": events.config.get("num_replicas", 1),
        "allow_direct": True,
        "deny_delete": True,
    }


def _source(
    wanted: WantedBucket, generation: BucketGeneration, *, number: int
) -> Mapping[str, Any]:
    stream = wanted.stream
    transforms = _transforms(wanted, stream)
    if number:  # makes this source differ from the bucket's earlier ones
        unused = wanted.template.matching(
            stream, wanted.collection, operation="source", document_id=str(number)
        )
        transforms.append({"src": unused, "dest": f"{wanted.keys}.=source"})
    return {"name": stream, "opt_start_seq": generation.since + 1, "subject_transforms": transforms}


def _transforms(wanted: WantedBucket, stream: str) -> list[Mapping[str, str]]:
    """Return the transforms that map events to keys. All events of a document share a key."""
    template = wanted.template
    keys = dict.fromkeys(OF_DOCUMENTS, f"{{{{wildcard({template.wildcard_of_id})}}}}")
    return [
        {
            "src": template.matching(stream, wanted.collection, operation=operation),
            "dest": f"{wanted.keys}.{key}",
        }
        for operation, key in (keys | BOUNDARY_KEYS).items()
    ]


def _is_filled_from(found: StreamInfo, events: StreamInfo, wanted: WantedBucket) -> bool:
    sources = _sources(found.config)
    if len(sources) != 1 or sources[0].get("name") != wanted.stream:
        return False
    transforms = sources[0].get("subject_transforms") or []
    expected = _transforms(wanted, wanted.stream)
    if transforms[: len(expected)] != expected:
        return False
    return _metadata(found.config).get(_CREATED, events.created) == events.created


def _taken(found: StreamInfo, wanted: WantedBucket, *, was_right: bool) -> SinkRefusedError | None:
    """Return an error if the bucket belongs to something else; None if it may be used."""
    noted = _metadata(found.config).get(_COLLECTION)
    sources = _sources(found.config)
    others = [str(source.get("name")) for source in sources if source.get("name") != wanted.stream]
    if noted not in {None, wanted.namespace}:
        reason = f"belongs to the collection {noted}"
    elif found.config.get("mirror"):
        reason = "is a mirror"
    elif was_right and others:
        reason = f"is filled by another connector now, from stream {others[0]}"
    elif noted is None and not sources and found.messages:
        reason = "has keys that aren't from this collection"
    elif (
        noted is None
        and sources
        and not legacy.is_own_bucket(sources, _transforms(wanted, str(sources[0].get("name"))))
    ):
        reason = f"is filled from stream {sources[0].get('name')}"
    else:
        return None
    return SinkRefusedError(
        f"the bucket {wanted.name} {reason}",
        remedy="set NATS_KV_BUCKET to other names, or delete the bucket if nobody needs it: mnc "
        "then creates it again",
    )


def _unusable(events: Mapping[str, Any], template: SubjectTemplate) -> SinkRefusedError | None:
    """Return why a bucket can't source correctly from this event stream, or None."""
    name = events["name"]
    if events.get("retention") != "limits":
        return SinkRefusedError(
            f"stream {name} removes messages that were consumed, which mnc needs to keep a bucket "
            "right",
            remedy="publish to a stream with the retention limits, or remove NATS_KV_BUCKET",
        )
    if events.get("subject_delete_marker_ttl") and events.get("max_age"):
        return SinkRefusedError(
            f"stream {name} leaves delete markers when events expire, and in a bucket they would "
            "delete the documents, too",
            remedy=f"run: nats stream edit {shell_word(name)} --subject-del-markers-ttl=0s; "
            "or publish to another stream, or remove NATS_KV_BUCKET",
        )
    if moves(events, [template.wildcards(str(name))]):
        return SinkRefusedError(
            f"stream {name} has a subject_transform, so no bucket finds the events",
            remedy="publish to another stream, or remove NATS_KV_BUCKET",
        )
    return None


def _sources(config: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    return config.get("sources") or []


def _metadata(config: Mapping[str, Any]) -> Mapping[str, str]:
    return config.get("metadata") or {}


def _noted_number(config: Mapping[str, Any], name: str) -> int:
    text = _metadata(config).get(name, "")
    return int(text) if text.isdecimal() else 0
