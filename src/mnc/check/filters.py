"""Warns about pipelines, exclusions and paths of fields that lack their intended effect."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio

from mnc.check.finding import Check, Finding
from mnc.config import NO_PIPELINE, NO_QUERY, Settings
from mnc.config.filter_mistakes import doubtful_paths, rejects_all, setting_mistakes
from mnc.errors import Reason, SourceError
from mnc.formatting import format_names
from mnc.model import WRITES, Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.probes import (
    MAX_COLLECTIONS,
    AbsentPaths,
    find_absent_paths,
    find_exclusion_mistakes,
    find_setting_mistakes,
    misses_sample,
    rejects_sample,
)
from mnc.mongo.read.discovery import watched_collections
from mnc.problems import Kind

_IF_NO_MATCH = (
    "unless matches are rare, check the filter's field paths, values and types with `mnc preview`"
)


async def check_filters(
    mongo: MongoConnection, settings: Settings, watched: Sequence[Namespace], *, timeout_s: float
) -> Sequence[Finding]:
    """Return the warnings. Without MongoDB, return those that the settings alone justify."""
    mistakes, rejections = [*setting_mistakes(settings, watched)], list[Reason]()
    paths = AbsentPaths([*doubtful_paths(settings, watched).values()], ())
    with trio.move_on_after(timeout_s):
        with suppress(SourceError):  # other checks report it
            mistakes = [*await find_setting_mistakes(mongo, settings, watched)]
        with suppress(SourceError):
            entries = settings.mongo_watch_collections
            mistakes += await find_exclusion_mistakes(
                partial(watched_collections, mongo), settings, entries
            )
        with suppress(SourceError):
            paths = await find_absent_paths(mongo, settings, watched)
        with suppress(SourceError):
            rejections += await _find_rejections(mongo, settings, watched)
        with suppress(SourceError):
            rejections += await _find_misses(mongo, settings, watched)
    filters, fields = Check("MongoDB", "filters"), Check("MongoDB", "hidden fields")
    kind = Kind.FILTER_INEFFECTIVE
    return [
        *(filters.warning(it.message, it.remedy, kind) for it in mistakes),
        *(filters.warning(it.message, it.remedy) for it in rejections),
        *(fields.warning(it.message, it.remedy, kind) for it in paths.mistakes),
        *(fields.warning(it.message, it.remedy) for it in paths.others),
    ]


async def _find_misses(
    mongo: MongoConnection, settings: Settings, watched: Sequence[Namespace]
) -> Sequence[Reason]:
    """Name the collections whose query matches no sampled document. Raises SourceError."""
    sampled, missed = Counter[str](), list[str]()
    for namespace in watched:
        query = settings.for_collection(namespace).mongo_query
        sampled[query] += 1
        is_sampled = query != NO_QUERY and sampled[query] <= MAX_COLLECTIONS
        if is_sampled and await mongo.ask_source(misses_sample, mongo, namespace, query):
            missed.append(settings.key_of(namespace))
    if not missed:
        return []
    return [
        Reason(f"MONGO_QUERY matches no sampled document of {format_names(missed)}", _IF_NO_MATCH)
    ]


async def _find_rejections(
    mongo: MongoConnection, settings: Settings, watched: Sequence[Namespace]
) -> Sequence[Reason]:
    """Name the collections whose pipeline passes no sampled document. Raises SourceError."""
    sampled, rejected = Counter[str](), defaultdict[str, list[str]](list)
    for namespace in watched:
        own = settings.for_collection(namespace)
        pipeline = own.mongo_pipeline
        sampled[pipeline] += 1
        if pipeline == NO_PIPELINE or sampled[pipeline] > MAX_COLLECTIONS:
            continue
        occasions = {"in a change event": own.operations.intersection(WRITES)}
        if own.takes_snapshots:
            occasions["in a snapshot"] = frozenset({"read"})
        for occasion, operations in occasions.items():
            possible = [it for it in operations if not rejects_all(own, it)]
            if not possible:
                continue  # one of the `setting_mistakes`
            if await mongo.ask_source(rejects_sample, mongo, namespace, pipeline, possible):
                rejected[occasion].append(settings.key_of(namespace))
                break
    return [
        Reason(
            f"MONGO_PIPELINE filters out every sampled document of {format_names(names)} "
            f"{occasion}",
            _IF_NO_MATCH,
        )
        for occasion, names in rejected.items()
    ]
