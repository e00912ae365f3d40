"""Find the value at a path, for subjects, headers and `field:PATH`. Pure.

`find_field` in `transcoder/headers.h` finds the same values.
"""

from collections.abc import Iterable, Mapping, Sequence

from bson import DBRef

from mnc.model import ChangeEvent


def value_at(value: object, path: Iterable[str]) -> object:
    """Return the value below embedded documents and DBRefs, or None. Arrays aren't searched."""
    for name in path:
        fields = value.as_doc() if isinstance(value, DBRef) else value
        value = fields.get(name) if isinstance(fields, Mapping) else None
    return value


def field_of(change: ChangeEvent, path: Sequence[str]) -> object:
    """Return the value in an event's document, or else in its pre-image.

    A delete's pre-image takes precedence, because its document has only what MONGO_PIPELINE sets.
    """
    after, before = change.get("fullDocument"), change.get("fullDocumentBeforeChange")
    if change.get("operationType") == "delete" and (value := value_at(before, path)) is not None:
        return value
    return value_at(after or before, path)
