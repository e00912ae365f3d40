"""Find the settings with which MONGO_PIPELINE's changes would give consumers a wrong copy. Pure.

Each function returns the description of a conflict, with its remedy, or None.
"""

from collections.abc import Callable, Collection

from mnc.config.paths import is_within, overlap
from mnc.config.pipeline_changes import (
    DOCUMENT,
    PRE_IMAGE,
    REMOVE,
    changes,
    computed_from,
    field_changes,
    fields_among,
    path_of,
    sources,
    tested_paths,
)
from mnc.config.pipeline_corrections import with_pre_image


def changed_input(pipeline: str, setting: str, fields: Collection[str]) -> str | None:
    """Describe a change of a field by which another setting chooses documents.

    Changes pass the pipeline before that setting, and a snapshot's documents after it.
    """
    read = [path_of(field, part) for part in (DOCUMENT, PRE_IMAGE) for field in fields]
    for change in changes(pipeline):
        if any(overlap(change.path, path) for path in read):
            return (
                f"MONGO_PIPELINE changes {change.path}, which {setting} reads: have the pipeline "
                "write to another field"
            )
    return None


def computed_without_document(pipeline: str, is_published: Callable[[str], bool]) -> str | None:
    """Describe a computed field that is published or filtered on, for updates without a document.

    `updatedFields` never has such a field, because it would have the original value.
    """
    tested = fields_among(tested_paths(pipeline), DOCUMENT)
    for field, _, _ in field_changes(pipeline):
        is_used = is_published(field) or any(overlap(field, it) for it in tested)
        if is_used and computed_from(pipeline, field):
            return (
                f"MONGO_PIPELINE computes {path_of(field)} from the document, which updates lack "
                "with MONGO_FULL_DOCUMENT=off, so consumers would never get its new value: set "
                "MONGO_FULL_DOCUMENT=updateLookup or required; if the collection was already "
                "published, its copies may have outdated values, so then run `mnc snapshot`"
            )
    return None


def other_value_in_pre_image(pipeline: str, fields: Collection[str]) -> str | None:
    """Describe the fields of subjects and headers that a pipeline changes in only one document.

    An event without a document, such as a delete, takes these fields from its pre-image.
    """
    differing = sorted(field for field in fields if not _is_alike_in_pre_image(pipeline, field))
    if not differing:
        return None
    names = ", ".join(differing)
    if corrected := with_pre_image(pipeline, differing):
        remedy = f"change the pipeline to {corrected}"
    else:
        remedy = (
            f"remove {names} from NATS_SUBJECT and NATS_HEADER_FIELDS, or keep {names} in "
            f"{PRE_IMAGE}, with the same stages as in {DOCUMENT}, and $unset by name each other "
            "field that the pre-image must not show"
        )
    return (
        f"subjects or headers read {names}, which MONGO_PIPELINE doesn't change alike in "
        f"{DOCUMENT} and {PRE_IMAGE}, so a delete would get another subject or header than its "
        f"document: {remedy}"
    )


def _is_alike_in_pre_image(pipeline: str, field: str) -> bool:
    if _is_removed(pipeline, field, DOCUMENT):  # the encoder removes it from the pre-image too
        return True
    if _is_removed(pipeline, field, PRE_IMAGE):
        return False
    if _changed_around(pipeline, field, DOCUMENT) != _changed_around(pipeline, field, PRE_IMAGE):
        return False
    needed = fields_among(sources(pipeline, path_of(field)), DOCUMENT)
    read = fields_among(sources(pipeline, path_of(field, PRE_IMAGE)), PRE_IMAGE)
    return all(it in read or is_within(it, "_id") for it in needed)


def _changed_around(pipeline: str, field: str, part: str) -> set[str]:
    return {it.path for it in field_changes(pipeline, part) if overlap(it.path, field)}


def _is_removed(pipeline: str, field: str, part: str) -> bool:
    values = [it.value for it in field_changes(pipeline, part) if is_within(field, it.path)]
    return values[-1:] == [REMOVE]
