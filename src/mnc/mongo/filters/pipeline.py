"""Adapt MONGO_PIPELINE to events that have no document. Pure.

Users write a pipeline with documents in mind. As written, its `$match` on a document's field would
also remove drops and renames, and its `$set` would create a document where there is none. So:

- A condition on a document never rejects an event about a collection. Conditions on other fields,
  such as `operationType` and `ns`, still do.
- A document that the event lacks is still absent after the last stage. Until then, it holds the
  fields of a `$set` that a later stage may read, so that a filter can test a computed field. Its
  other fields aren't evaluated, because that could only fail.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from mnc.config import pipeline_stages
from mnc.config.aggregation_pipeline import DOCUMENT_FIELDS
from mnc.model import DOCUMENT_OPERATIONS, ENDINGS
from mnc.mongo.filters.lenient_expression import lenient

Stage = Mapping[str, object]

_OPERATIONS: Final = sorted(DOCUMENT_OPERATIONS)
_IS_ABOUT_DOCUMENT: Final = {"$in": ["$operationType", _OPERATIONS]}

_MENTIONS_DOCUMENT: Final = re.compile(rf"\b(?:{'|'.join(DOCUMENT_FIELDS)})\b")

_ABSENT: Final = "_mncAbsent_"
"""The prefix of a temporary field with the `$type` of an absent document: null or missing."""


def adapted_stages(pipeline: str, *, passes_endings: bool = False) -> Sequence[Stage]:
    """Return the stages to send to MongoDB. The arguments are as in CaptureOptions."""
    stages: list[Stage] = []
    is_replaced: dict[str, bool] = {}
    written = pipeline_stages(pipeline)
    for number, stage in enumerate(written, 1):
        match stage:
            case {"$match": dict(query)}:
                adapted = {"$match": _query(query, otherwise=True)}
                endings = {"operationType": {"$in": sorted(ENDINGS)}}
                stages.append(passing(endings, adapted) if passes_endings else adapted)
            case {"$set": dict(fields)} | {"$addFields": dict(fields)}:
                guarded = {}
                for path, value in fields.items():
                    root = path.partition(".")[0]
                    is_whole = path == root and not _has_fields(value)
                    is_replaced[root] = is_replaced.get(root, False) or is_whole
                    guarded[path] = _guarded(path, value, later=written[number:])
                stages.append({"$set": guarded})
            case _:
                stages.append(stage)
    if not is_replaced:
        return stages
    marks = {_ABSENT + root: _absence(root, is_replaced=it) for root, it in is_replaced.items()}
    restored = {root: _restored(root) for root in is_replaced}
    return [{"$set": marks}, *stages, {"$set": restored | dict.fromkeys(marks, "$$REMOVE")}]


def passing(events: Mapping[str, object], stage: Stage) -> Stage:
    """Widen a `$match` stage to also pass whatever matches `events`. Other stages are unchanged."""
    match stage:
        case {"$match": condition}:
            return {"$match": {"$or": [events, condition]}}
        case _:
            return stage


# --- $match --------------------------------------------------------------------------------------


def _query(query: Any, *, otherwise: bool) -> object:
    """Give each condition on a document the result `otherwise` in events about a collection."""
    if not isinstance(query, dict) or not query:
        return query  # MongoDB reports what is invalid
    if all(_are_about_documents(query)):
        junction, test = ("$or", "$nin") if otherwise else ("$and", "$in")
        return {junction: [query, {"operationType": {test: _OPERATIONS}}]}
    match list(query.items()):
        case [("$and" | "$or" | "$nor" as name, list(parts))]:
            return {name: [_query(it, otherwise=otherwise != (name == "$nor")) for it in parts]}
        case [("$expr", expression)]:
            return {"$expr": _expression(expression, otherwise=otherwise)}
        case [_]:
            return query
        case conditions:
            return {"$and": [_query(dict([it]), otherwise=otherwise) for it in conditions]}


def _are_about_documents(query: Mapping[str, object]) -> Iterator[bool]:
    """Yield for each condition whether it tests a document. `$expr` needs `_expression` instead."""
    for name, value in query.items():
        if name in {"$and", "$or", "$nor"} and isinstance(value, list):
            for part in value:
                yield isinstance(part, dict) and all(_are_about_documents(part))
        elif name == "$jsonSchema":
            yield bool(_MENTIONS_DOCUMENT.search(repr(value)))
        else:
            yield name.partition(".")[0] in DOCUMENT_FIELDS


def _expression(expression: object, *, otherwise: bool) -> object:
    """Like `_query`. Only `$cond` keeps an expression from failing on a missing document."""
    if not _MENTIONS_DOCUMENT.search(repr(expression)):
        return expression
    match list(expression.items()) if isinstance(expression, dict) else ():
        case [("$and" | "$or" | "$not" as name, list(parts))]:
            inner = otherwise != (name == "$not")
            return {name: [_expression(it, otherwise=inner) for it in parts]}
        case _:
            return {"$cond": [_IS_ABOUT_DOCUMENT, expression, otherwise]}


# --- $set ----------------------------------------------------------------------------------------


def _has_fields(value: object) -> bool:
    """Return whether a value of `$set` lists nested fields, instead of being an expression."""
    return isinstance(value, dict) and bool(value) and not any(it.startswith("$") for it in value)


def _guarded(path: str, value: Any, *, later: Sequence[Stage]) -> object:
    """Return the value that `$set` assigns to `path`, with a case for an absent document."""
    if _has_fields(value):
        return {name: _guarded(f"{path}.{name}", it, later=later) for name, it in value.items()}
    if_absent: object = "$$REMOVE"
    if _may_read(later, path):
        if_absent = {"$cond": [_IS_ABOUT_DOCUMENT, lenient(value), "$$REMOVE"]}
    return {"$cond": [f"${_ABSENT}{path.partition('.')[0]}", if_absent, value]}


def _may_read(stages: Sequence[Stage], path: str) -> bool:
    """Return whether stages name the top-level field of `path`, its document or the whole event."""
    root, *names = path.split(".")
    field = json.dumps(".".join([root, *names[:1]]))[1:-1]
    text = json.dumps([it for it in stages if not it.keys() & {"$unset", "$project"}], default=str)
    return any(it in text for it in (field, f'{root}"', "$$ROOT", "$$CURRENT"))


def _absence(root: str, *, is_replaced: bool) -> object:
    """Return an expression for the _ABSENT field of a part of the event, such as `fullDocument`.

    A missing part may be created on purpose: by assigning the whole part, or to add values to a
    delete, which no consumer mistakes for a document.
    """
    kind = {"$type": f"${root}"}
    cases: list[object] = [{"$eq": [kind, "null"]}, {"$not": [_IS_ABOUT_DOCUMENT]}]
    if not is_replaced and root != "updateDescription":
        cases.append({"$and": [{"$eq": [kind, "missing"]}, {"$ne": ["$operationType", "delete"]}]})
    return {"$cond": [{"$or": cases}, kind, "$$REMOVE"]}


def _restored(root: str) -> object:
    mark = f"${_ABSENT}{root}"
    return {"$cond": [mark, {"$cond": [{"$eq": [mark, "null"]}, None, "$$REMOVE"]}, f"${root}"]}
