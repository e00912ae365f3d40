"""Finds the collections that `mnc serve` would stop, because they would reveal hidden fields."""

from collections.abc import Iterator, Mapping, Sequence

import trio

from mnc.commands.check.finding import Check, Finding
from mnc.config import Settings
from mnc.config.leaks import Leaks
from mnc.errors import ShardKeyExposedError, SourceError
from mnc.lane.encoders import hidden_fields
from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import DENIED
from mnc.problems import Kind
from mnc.support.formatting import format_names

LEAKS = Check("MongoDB", "leaks")


async def name_findings(settings: Settings, watched: Sequence[Namespace]) -> Sequence[Finding]:
    """Return the leaks that the names of the `watched` collections reveal."""
    leaks = await trio.to_thread.run_sync(Leaks(settings).of_collections, watched)
    return [LEAKS.problem(it.message, it.remedy, Kind.FIELD_EXPOSED) for it in leaks]


async def shard_key_findings(mongo: MongoConnection, settings: Settings) -> Sequence[Finding]:
    """Return a problem for each hidden shard key. Raises SourceError."""
    if not any(hidden_fields(own, key=settings.mongo_mask_key) for own in settings.for_sections):
        return ()
    try:
        keys = await mongo.ask_source(_shard_keys, mongo)
    except SourceError as error:
        if error.code not in DENIED:
            raise
        found = "whether a shard key is hidden; `mnc serve` would stop that collection"
        return [LEAKS.unknown(found, "to find out now, let the user read config.collections")]
    return [*_hidden_shard_keys(settings, keys)]


def _shard_keys(mongo: MongoConnection) -> Mapping[Namespace, Sequence[str]]:
    if not mongo.is_sharded:
        return {}
    sharded = mongo.client["config"]["collections"].find({}, ["key"])
    return {Namespace.of(it["_id"], home=""): [*it.get("key", ())] for it in sharded}


def _hidden_shard_keys(
    settings: Settings, keys: Mapping[Namespace, Sequence[str]]
) -> Iterator[Finding]:
    affected = dict[tuple[str, ...], list[str]]()
    for namespace in filter(settings.selections.wants, keys):
        hidden = hidden_fields(settings.for_collection(namespace), key=settings.mongo_mask_key)
        if paths := hidden.in_shard_key(dict.fromkeys(keys[namespace], 0)):
            affected.setdefault(tuple(paths), []).append(settings.key_of(namespace))
    for paths, names in affected.items():
        error = ShardKeyExposedError(paths)
        found = f"{format_names(sorted(names))}: {error.message}"
        yield LEAKS.problem(found, error.remedy, Kind.FIELD_EXPOSED)
