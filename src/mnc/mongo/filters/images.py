"""Decide what it means if a collection lacks the pre- and post-images of its settings. Pure."""

import json
from collections.abc import Sequence

from mnc.config import CollectionSettings
from mnc.config.filter_mistakes import readers_of_pre_images
from mnc.errors import Reason
from mnc.formatting import format_names


def wants_images(own: CollectionSettings) -> bool:
    """Return whether a collection's settings ask MongoDB for pre- or post-images."""
    choices = {own.mongo_full_document, own.mongo_full_document_before_change}
    return not choices.isdisjoint({"whenAvailable", "required"})


def misled_settings(own: CollectionSettings) -> Sequence[str]:
    """Return the settings that silently route or filter events wrongly if the images are missing.

    With `required`, the collection stops instead. MONGO_QUERY merely publishes more deletes.
    """
    found = set[str]()
    if own.mongo_full_document_before_change == "whenAvailable":
        found.update(readers_of_pre_images(own))
    lacks_documents = own.mongo_full_document == "whenAvailable" and "update" in own.operations
    if lacks_documents and "fullDocument." in own.mongo_pipeline:
        found.add("MONGO_PIPELINE")
    return sorted(found - {"MONGO_QUERY", "NATS_PAYLOAD"})


def missing_images(keys: Sequence[str], misled: Sequence[str] = ()) -> Reason:
    """Return the text for the collections with these keys; without keys, for any collection."""
    names = f"{format_names(keys)}: " if keys else ""
    collection = json.dumps(keys[0].split(".", 1)[-1] if keys else "NAME", ensure_ascii=False)
    effect = f": deletes or updates lack the fields for {' and '.join(misled)}" if misled else ""
    return Reason(
        f"{names}pre- and post-images are disabled, but the settings need them{effect}",
        f"run this for each collection, in its database: db.runCommand({{collMod: {collection}, "
        "changeStreamPreAndPostImages: {enabled: true}})",
    )
