"""Defects: the ways in which a message can be incomplete, or differ from the data in MongoDB.

An event with a defect is published all the same. The defect is counted in metrics and logged, so
that an operator learns of it.
"""

from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple

from mnc.encode.raw_events import DOCUMENT_IS_NULL, PRE_IMAGE_IS_NULL, RawEvent
from mnc.model import ChangeEvent

DecodingDefect = Literal["repeated_field", "not_utf8", "reads_as_type"]
"""A defect that shows only in the event's BSON, so the decoder has to report it.

- `repeated_field`: two fields have the same name, and only the last value is kept.
- `not_utf8`: a string isn't valid UTF-8, and gets replacement characters.
- `reads_as_type`: a field is named like a type of Extended JSON, such as `$date`, so consumers will
  parse its document as a value of that type.
"""

_DOCUMENT_FIELDS: Final = {
    "fullDocument": DOCUMENT_IS_NULL,
    "fullDocumentBeforeChange": PRE_IMAGE_IS_NULL,
}


class Defect(NamedTuple):
    """One defect of a change event."""

    field: str
    """The name of the event's field; empty if the defect isn't tied to one field."""
    reason: Literal["missing", "too_large", "same_id"] | DecodingDefect
    """`missing`: MongoDB has already removed the document, or never kept its pre- or post-image.
    `too_large`: the field was left out, because the event exceeded MongoDB's size limit.
    `same_id`: a document on another shard has the same `_id`."""


class _DefectiveEvent(dict[str, object]):
    """A change event, with the defects that were found while decoding it."""

    __slots__ = ("defects",)
    defects: Collection[DecodingDefect]


def with_defects(
    change: dict[str, object], defects: Collection[DecodingDefect]
) -> dict[str, object]:
    """Attach `defects` to a change event, so that `find_defects` returns them."""
    if not defects:
        return change
    defective = _DefectiveEvent(change)
    defective.defects = defects
    return defective


def merge_fields(one: ChangeEvent, other: ChangeEvent) -> dict[str, object]:
    """Return a change event with the fields and the defects of both."""
    defects: set[DecodingDefect] = set()
    for event in (one, other):
        if isinstance(event, _DefectiveEvent):
            defects.update(event.defects)
    return with_defects({**one, **other}, defects)


def missing_documents(null_documents: int) -> Sequence[Defect]:
    """Return a `missing` defect for each null document in the flags of an `Identity`.

    These are the only defects that an event can have if the compiled encoder accepts it.
    """
    return [
        Defect(name, "missing") for name, bit in _DOCUMENT_FIELDS.items() if null_documents & bit
    ]


def absent_documents(change: ChangeEvent) -> int:
    """Return the flags of the documents that `change` should have, but that are null or omitted."""
    absent = {defect.field for defect in find_defects(change)}
    return sum(bit for name, bit in _DOCUMENT_FIELDS.items() if name in absent)


def find_defects(change: ChangeEvent) -> Sequence[Defect]:
    """Return all defects of `change`.

    MongoDB writes null for a document that it didn't find. `mnc.mongo` lists the fields that it had
    to leave out in `truncated`.
    """
    if type(change) is RawEvent:
        if change.payload() is not None:
            return missing_documents(change.null_documents)
        change = change.fields
    found = [
        Defect(name, "missing")
        for name in _DOCUMENT_FIELDS
        if name in change and change[name] is None
    ]
    truncated = change.get("truncated")
    if isinstance(truncated, list):
        found += [Defect(field, "too_large") for field in truncated]
    if isinstance(change, _DefectiveEvent):
        found += [Defect("", defect) for defect in sorted(change.defects)]
    return found
