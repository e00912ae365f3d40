"""Write the corrected MONGO_PIPELINE that an error prints. Pure.

The arguments are the texts of checked pipelines, and so are the results.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from mnc.config.aggregation_pipeline import normalized
from mnc.config.expressions import read_by_expression
from mnc.config.paths import overlap
from mnc.config.pipeline_changes import (
    DOCUMENT,
    PRE_IMAGE,
    Change,
    changes,
    changes_by_stage,
    field_changes,
    fields_among,
    path_of,
    read_paths,
)

_Stage = Mapping[str, object]

_READS_DOCUMENT: Final = re.compile(rf"^(\$|\$\$ROOT\.|\$\$CURRENT\.){DOCUMENT}(?=\.|$)")


def with_pre_image(pipeline: str, fields: Collection[str]) -> str | None:
    """Return `pipeline`, followed by stages that change fields in the pre-image as in the document.

    The existing stages stay as they are, because any of them may hide something. Return None if
    further stages can't do it: if the pipeline has already changed what they would read or write,
    or if an expression reaches the document in a way that can't be redirected, as through `$$ROOT`.
    """
    involved = _involved(pipeline, fields)
    stages = list[_Stage]()
    paths = {path_of(field, PRE_IMAGE) for field in involved}
    for written in changes_by_stage(pipeline):
        added = [_for_pre_image(it) for it in written if _is_about(it, involved, DOCUMENT)]
        stages += _as_stages(added)
        paths.update(it.path for it in added)
    read = read_paths(normalized(stages))
    if any(overlap(path, DOCUMENT) for path in read):
        return None
    if any(overlap(change.path, path) for change in changes(pipeline) for path in paths | read):
        return None
    return normalized([*json.loads(pipeline), *stages])


def with_changes_of(other: str, pipeline: str, fields: Collection[str]) -> str:
    """Return `pipeline`, preceded by the stages with which `other` changes some fields."""
    involved = _involved(other, fields)
    present = changes(pipeline)
    stages = list[_Stage]()
    for written in changes_by_stage(other):
        needed = [it for it in written if _is_about(it, involved, DOCUMENT, PRE_IMAGE)]
        stages += _as_stages([it for it in needed if it not in present])
    return normalized([*stages, *json.loads(pipeline)])


def _involved(pipeline: str, fields: Collection[str]) -> Collection[str]:
    """Return `fields`, and the fields that their expressions read, such as temporary ones."""
    involved = {*fields}
    for field, value, _ in field_changes(pipeline):
        if any(overlap(field, it) for it in fields):
            involved |= fields_among({*read_by_expression(value)}, DOCUMENT)
    if involved == {*fields}:
        return involved
    return _involved(pipeline, involved)


def _is_about(change: Change, fields: Collection[str], *parts: str) -> bool:
    root, _, field = change.path.partition(".")
    return root in parts and any(overlap(field, it) for it in fields)


def _for_pre_image(change: Change) -> Change:
    path = PRE_IMAGE + change.path.removeprefix(DOCUMENT)
    return change._replace(path=path, value=_reading_pre_image(change.value))


def _reading_pre_image(expression: object) -> object:
    match expression:
        case str():
            return _READS_DOCUMENT.sub(rf"\1{PRE_IMAGE}", expression)
        case list():
            return [_reading_pre_image(part) for part in expression]
        case dict() if "$literal" not in expression:
            return {name: _reading_pre_image(part) for name, part in expression.items()}
        case _:
            return expression


def _as_stages(written: Sequence[Change]) -> Iterator[_Stage]:
    if assigned := {it.path: it.value for it in written if it.is_assigned}:
        yield {"$set": assigned}
    if removed := [it.path for it in written if not it.is_assigned]:
        yield {"$unset": removed}
