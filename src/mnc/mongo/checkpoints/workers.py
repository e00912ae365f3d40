"""Store which workers a stream has, so that they outlast it; see `mnc.service.worker_memory`.

A stream that has had workers has one document in the checkpoint collection:
`{_id: {kind: "workers", name}, streamCreated, workers: [{name, config}]}`. `config` is the JSON
text of a worker's first consumer, whose keys contain dots. An absent document means that no worker
is known, and a damaged entry is ignored.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from pymongo.collection import Collection

from mnc.mongo.checkpoints.own_documents import CheckpointDocument, checkpoint_collection
from mnc.mongo.connection.client import MongoConnection
from mnc.support.json_text import from_json, to_json

Configs = Mapping[str, Mapping[str, Any]]
"""The configuration of each worker's first consumer, by the worker's name."""


class KnownWorkers(NamedTuple):
    """The workers that a stream had when its consumers were last listed."""

    stream_created: str
    """Distinguishes that stream from its replacements."""
    configs: Configs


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
        return KnownWorkers(str(document.get("streamCreated", "")), dict(_configs_in(document)))

    async def write(self, known: KnownWorkers) -> None:
        """Replace the record, unless the checkpoint collection has no documents.

        Other connectors recognise that collection by its first document, which must therefore be of
        a kind that every release knows; see `mnc.mongo.discovery.contents`.
        """
        entries = [
            {"name": name, "config": to_json(config).decode()}
            for name, config in sorted(known.configs.items())
        ]
        update = {"$set": {"streamCreated": known.stream_created, "workers": entries}}
        count = await self.connection.ask_store(self._documents.estimated_document_count)
        write = self._documents.update_one
        await self.connection.ask_store(write, self._query, update, upsert=count > 0)

    async def forget(self, name: str) -> None:
        """Remove one worker from the record."""
        update = {"$pull": {"workers": {"name": name}}}
        await self.connection.ask_store(self._documents.update_one, self._query, update)


def _configs_in(document: CheckpointDocument) -> Iterator[tuple[str, Mapping[str, Any]]]:
    entries = document.get("workers")
    for entry in entries if isinstance(entries, list) else ():
        with suppress(KeyError, TypeError, ValueError):
            notes = (config := from_json(entry["config"]))["metadata"]
            if notes["mnc.filter"] and int(notes["mnc.count"]):
                yield notes["mnc.worker"], config
