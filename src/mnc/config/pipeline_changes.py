"""Find what MONGO_PIPELINE does to the documents in an event. Pure.

A *path* starts at the change event, as in `fullDocument.address.city`. A *field* starts at a
document, as in `address.city`, and the empty field is the whole document. Every function takes the
text of a checked pipeline.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import cache
from typing import Final, NamedTuple

from mnc.config.aggregation_pipeline import leaves
from mnc.config.expressions import read_by_expression, read_by_query
from mnc.config.paths import is_within, overlap

DOCUMENT: Final = "fullDocument"
PRE_IMAGE: Final = "fullDocumentBeforeChange"

REMOVE: Final = "$$REMOVE"


class Change(NamedTuple):
    """What a stage does to one path."""

    path: str
    value: object = REMOVE
    """The expression that the path is set to, as plain JSON."""
    is_assigned: bool = False
    """False for `$unset` and `$project`. An assignment to `a.b` also overwrites an `a` that isn't a
    document, even if it assigns `$$REMOVE`."""


def changes_of_stage(stage: Mapping[str, object]) -> Sequence[Change]:
    """Return what a stage in plain JSON sets or removes. A `$match` changes nothing."""
    match stage:
        case {"$unset": str(path)}:
            return [Change(path)]
        case {"$unset": list(paths)}:
            return [Change(path) for path in paths]
        case {"$project": dict(fields)}:
            return [Change(path) for path, _ in leaves(fields)]
        case {"$set": dict(fields)} | {"$addFields": dict(fields)}:
            return [Change(path, value, is_assigned=True) for path, value in leaves(fields)]
        case _:
            return []


@cache  # for each of hundreds of sections
def changes_by_stage(pipeline: str) -> Sequence[Sequence[Change]]:
    """Return the changes of each stage. All expressions of a stage see the event before it."""
    return [changes_of_stage(stage) for stage in json.loads(pipeline)]


def changes(pipeline: str) -> Sequence[Change]:
    """Return the changes of all stages, in order."""
    return [change for stage in changes_by_stage(pipeline) for change in stage]


def read_paths(pipeline: str, *, skipped_stages: int = 0) -> set[str]:
    """Return the paths that the stages test or compute with."""
    found = set[str]()
    for stage in json.loads(pipeline)[skipped_stages:]:
        found.update(read_by_query(stage.get("$match")))
        for change in changes_of_stage(stage):
            found.update(read_by_expression(change.value))
    return found


def tested_paths(pipeline: str) -> set[str]:
    """Return the paths that any `$match` tests."""
    return {path for stage in json.loads(pipeline) for path in read_by_query(stage.get("$match"))}


def removed_paths(pipeline: str) -> Sequence[str]:
    """Return the paths that any stage removes."""
    return [change.path for change in changes(pipeline) if change.value == REMOVE]


def field_changes(pipeline: str, part: str = DOCUMENT) -> Sequence[Change]:
    """Return the changes of one document in the event, in order, with fields as their paths.

    `_id` is left out, because it can't be hidden.
    """
    found = []
    for change in changes(pipeline):
        root, _, field = change.path.partition(".")
        if root == part and not is_within(field, "_id"):
            found.append(change._replace(path=field))
    return found


def removed_fields(pipeline: str, part: str = DOCUMENT) -> Sequence[str]:
    """Return the fields that a pipeline removes from a document, and doesn't set again."""
    removed = list[str]()
    for field, value, _ in field_changes(pipeline, part):
        if value != REMOVE:
            removed = [it for it in removed if not is_within(field, it)]
        elif field:
            removed.append(field)
    return removed


def is_assigned(pipeline: str, field: str) -> bool:
    """Return whether a stage sets a field, which stored documents then needn't have."""
    return any(it.is_assigned and overlap(it.path, field) for it in field_changes(pipeline))


def path_of(field: str, part: str = DOCUMENT) -> str:
    """Return the path of a document's field in the event."""
    return f"{part}.{field}" if field else part


def fields_among(paths: AbstractSet[str], *parts: str) -> set[str]:
    """Return the fields of these documents that the paths lead to."""
    found = set()
    for path in paths:
        root, _, field = path.partition(".")
        if not root or root in parts:
            found.add(field)
    return found


def sources(pipeline: str, path: str, *, stages: int | None = None) -> set[str]:
    """Return the paths of MongoDB's original event on which the final value at `path` depends.

    An unchanged path is its own source. A constant and a removed field have none. With
    `stages`, the result is for the value after that many stages.
    """
    wanted = {path}
    for stage in reversed(changes_by_stage(pipeline)[:stages]):
        wanted = {source for later in wanted for source in _sources_in_stage(stage, later)}
    return wanted


def _sources_in_stage(stage: Sequence[Change], path: str) -> Iterator[str]:
    if not any(is_within(path, change.path) for change in stage):
        yield path
    for change in stage:
        if not overlap(path, change.path):
            continue
        previous = f"${change.path}"
        match change.value:
            # Merging an object with others leaves each of its fields in its place.
            case {"$mergeObjects": list(parts)} if previous in parts and path != change.path:
                yield path
                yield from read_by_expression([part for part in parts if part != previous])
            case value:
                yield from read_by_expression(value)


def computed_from(pipeline: str, field: str) -> set[str]:
    """Return the stored fields from which a pipeline computes a field, or a part of that field.

    The result is empty if the pipeline leaves the field alone, removes it, or sets a constant.
    """
    read = set[str]()
    for changed, value, _ in field_changes(pipeline):
        if value != REMOVE and overlap(changed, field):
            narrower = max(changed, field, key=len)
            read |= sources(pipeline, path_of(narrower))
    stored = fields_among(read, DOCUMENT, PRE_IMAGE)
    return {it for it in stored if not is_within(it, "_id")}  # an id never changes


@cache
def rewritten_fields(pipeline: str) -> AbstractSet[str]:
    """Return the fields whose stored values a pipeline may be meant to withhold.

    Those are the fields that it computes from their own values, as when it shortens them, and those
    that it sets to a constant, as when it blanks them. A field that only gets other fields' values,
    or the event's, counts as new. `removed_fields` has the remaining changes.
    """
    removed = removed_fields(pipeline)
    found = set()
    for field, _, _ in field_changes(pipeline):
        path = path_of(field)
        read = sources(pipeline, path)
        is_rewritten = not field or not read or any(overlap(path, it) for it in read)
        if is_rewritten and not any(is_within(field, it) for it in removed):
            found.add(field)
    return found
