"""Store which workers a stream has, so that they outlast it; see `mnc.service.worker_memory`.

A stream that has had workers has one document in the checkpoint collection:
`{_id: {kind: "workers", name}, streamCreated, servers, workers: [{name, config}], backlogs: [{name,
streamCreated, seq, since}]}`. `config` is the JSON text of a worker's first consumer, whose keys
contain dots. An absent document means that no worker is known, and a damaged entry is ignored.
`servers` and `backlogs` may be missing.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from pymongo.collection import Collection

from mnc.mongo.checkpoints.own_documents import CheckpointDocument, checkpoint_collection
from mnc.mongo.connection.client import MongoConnection
from mnc.support.json_text import from_json, to_json

Configs = Mapping[str, Mapping[str, Any]]
"""The configuration of each worker's first consumer, by the worker's name."""


class BacklogStart(NamedTuple):
    """Where a worker's unhandled events begin, including those that are yet to be published."""

    stream_created: str
    seq: int
    """The worker has handled its events before this sequence number of that stream."""
    since_s: int
    """The Unix time from which a rewind would publish the other events again."""


class KnownWorkers(NamedTuple):
    """The workers that a stream had when its consumers were last listed."""

    stream_created: str
    """Distinguishes that stream from its replacements."""
    configs: Configs
    backlogs: Mapping[str, BacklogStart] = {}
    servers: tuple[str, ...] = ()
    """The MongoDB address at which the record was written, as in a marker; empty if unknown."""


@dataclass(frozen=True, kw_only=True)
class MongoWorkers:
    """The record of one stream's workers.

    All methods raise CheckpointError, and can be repeated after a cancellation.
    """

    connection: MongoConnection
    collection: str
    stream: str

    @property
    def _documents(self) -> Collection[CheckpointDocument]:
        return checkpoint_collection(self.connection, self.collection)

    @property
    def _query(self) -> Mapping[str, object]:
        return {"_id": {"kind": "workers", "name": self.stream}}

    async def read(self) -> KnownWorkers:
        """Return the record, which is empty if there is none."""
        document = await self.connection.ask_store(self._documents.find_one, self._query) or {}
        return KnownWorkers(
            stream_created=str(document.get("streamCreated", "")),
            configs=dict(_configs_in(document)),
            backlogs=dict(_backlogs_in(document)),
            servers=tuple(map(str, _list_in(document, "servers"))),
        )

    async def write(self, known: KnownWorkers) -> None:
        """Replace the record, unless the checkpoint collection has no documents.

        Other connectors recognise that collection by its first document, which must therefore be of
        a kind that every release knows; see `mnc.mongo.discovery.contents`.
        """
        entries = [
            {"name": name, "config": to_json(config).decode()}
            for name, config in sorted(known.configs.items())
        ]
        backlogs = [
            {"name": name, "streamCreated": it.stream_created, "seq": it.seq, "since": it.since_s}
            for name, it in sorted(known.backlogs.items())
        ]
        fields = {
            "streamCreated": known.stream_created,
            "servers": list(known.servers),
            "workers": entries,
            "backlogs": backlogs,
        }
        count = await self.connection.ask_store(self._documents.estimated_document_count)
        write = self._documents.update_one
        await self.connection.ask_store(write, self._query, {"$set": fields}, upsert=count > 0)

    async def forget(self, name: str) -> None:
        """Remove one worker from the record."""
        update = {"$pull": {"workers": {"name": name}}}
        await self.connection.ask_store(self._documents.update_one, self._query, update)


def _configs_in(document: CheckpointDocument) -> Iterator[tuple[str, Mapping[str, Any]]]:
    for entry in _list_in(document, "workers"):
        with suppress(KeyError, TypeError, ValueError):
            notes = (config := from_json(entry["config"]))["metadata"]
            if notes["mnc.filter"] and int(notes["mnc.count"]):
                yield notes["mnc.worker"], config


def _backlogs_in(document: CheckpointDocument) -> Iterator[tuple[str, BacklogStart]]:
    for entry in _list_in(document, "backlogs"):
        match entry:
            case {
                "name": str(name),
                "streamCreated": str(created),
                "seq": int(seq),
                "since": int(since_s),
            }:
                yield name, BacklogStart(created, seq, since_s)


def _list_in(document: CheckpointDocument, field: str) -> Sequence[Any]:
    value = document.get(field)
    return value if isinstance(value, list) else ()
