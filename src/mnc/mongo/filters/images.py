"""Decide what it means if a collection lacks the pre- and post-images of its settings. Pure.

`mnc serve` never enables images itself. `collMod` would block the application's writes while a
transaction is open, and still come too late for a new collection's first updates.
"""

import json
from collections.abc import Collection, Sequence
from typing import Final

from mnc.config import CollectionSettings
from mnc.config.filter_mistakes import readers_of_pre_images
from mnc.errors import Reason
from mnc.model import Namespace
from mnc.problems import Kind

_ENABLED: Final = "changeStreamPreAndPostImages: {enabled: true}"

NOT_PERMITTED: Final = Reason(
    "this user lacks the privilege to see if pre- and post-images are enabled",
    "grant it the action listCollections on each watched database",
)


def wants_images(own: CollectionSettings) -> bool:
    """Return whether a collection's settings ask MongoDB for pre- or post-images."""
    choices = {own.mongo_full_document, own.mongo_full_document_before_change}
    return not choices.isdisjoint({"whenAvailable", "required"})


def effect_of_missing_images(own: CollectionSettings) -> tuple[Kind | None, str]:
    """Return the kind of problem and its message. The kind is None if that may be intended."""
    text = "pre- and post-images are disabled, but the settings need them"
    is_required = "required" in {own.mongo_full_document, own.mongo_full_document_before_change}
    if is_required and not own.operations.isdisjoint({"update", "replace", "delete"}):
        return Kind.IMAGES_DISABLED, f"{text}: the first change that lacks one stops the collection"
    if misled := " and ".join(_misled_settings(own)):
        return Kind.FILTER_INEFFECTIVE, f"{text}: deletes or updates lack the fields for {misled}"
    return None, text


def _misled_settings(own: CollectionSettings) -> Sequence[str]:
    """Return the settings that silently route or filter events wrongly if the images are missing.

    MONGO_QUERY merely publishes more deletes.
    """
    found = set[str]()
    if own.mongo_full_document_before_change == "whenAvailable":
        found.update(readers_of_pre_images(own))
    lacks_documents = own.mongo_full_document == "whenAvailable" and "update" in own.operations
    if lacks_documents and "fullDocument." in own.mongo_pipeline:
        found.add("MONGO_PIPELINE")
    return sorted(found - {"MONGO_QUERY", "NATS_PAYLOAD"})


def how_to_enable(namespaces: Collection[Namespace], *, exist: bool = True) -> str:
    """Return a remedy with the command for the first of some collections."""
    database, name = (json.dumps(it, ensure_ascii=False) for it in min(namespaces))
    command = "collMod" if exist else "create"
    others = ", and the same for each of the others" if len(namespaces) > 1 else ""
    return f"run db.getSiblingDB({database}).runCommand({{{command}: {name}, {_ENABLED}}}){others}"
