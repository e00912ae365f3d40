"""Decide what it means if a collection lacks the pre- and post-images of its settings. Pure.

`mnc serve` never enables images itself. `collMod` would block the application's writes while a
transaction is open, and still come too late for a new collection's first updates.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from mnc.config import CollectionSettings
from mnc.config.filter_mistakes import readers_of_pre_images
from mnc.config.image_use import uses_post_images, uses_pre_images
from mnc.config.paths import overlap
from mnc.config.pipeline_changes import DOCUMENT, read_paths
from mnc.errors import Reason
from mnc.model import Namespace
from mnc.problems import Kind

_ENABLED: Final = "changeStreamPreAndPostImages: {enabled: true}"

NOT_PERMITTED: Final = Reason(
    "this user lacks the privilege to see if pre- and post-images are enabled",
    "grant it the action listCollections on each watched database",
)


class Effect(NamedTuple):
    """What happens to a collection that lacks its images."""

    kind: Kind | None
    """None if no message is wrong or incomplete."""
    message: str
    alternative: str = ""
    """The settings with which the collection wouldn't ask for images, if it can do without."""

    def reason(self, namespaces: Collection[Namespace]) -> Reason:
        """Return the message with the remedy for some collections."""
        remedy = how_to_enable(namespaces)
        if self.alternative:
            remedy += f"; or, if no consumer needs the images, set {self.alternative} in a section"
        return Reason(self.message, remedy)


def wants_images(own: CollectionSettings) -> bool:
    """Return whether a collection's messages depend on pre- or post-images."""
    return uses_post_images(own) or uses_pre_images(own)


def effect_of_missing_images(own: CollectionSettings) -> Effect:
    """Return the effect on a collection that `wants_images`."""
    text = "pre- and post-images are disabled, but the settings need them"
    needs_post_image = uses_post_images(own) and own.mongo_full_document == "required"
    needs_pre_image = uses_pre_images(own) and own.mongo_full_document_before_change == "required"
    if needs_post_image or needs_pre_image:
        message = f"{text}: the first change that lacks one stops the collection"
        return Effect(Kind.IMAGES_DISABLED, message)
    if misled := " and ".join(_misled_settings(own)):
        message = f"{text}: deletes or updates lack the fields for {misled}"
        return Effect(Kind.FILTER_INEFFECTIVE, message)
    if versions := _unpublished_versions(own):
        message = f"{text}: changes are published without the document {' and '.join(versions)}"
        return Effect(Kind.IMAGES_UNAVAILABLE, message, " and ".join(versions.values()))
    return Effect(None, text)


def _misled_settings(own: CollectionSettings) -> Sequence[str]:
    """Return the settings that silently route or filter events wrongly if the images are missing.

    MONGO_QUERY merely publishes more deletes.
    """
    found = set[str]()
    if uses_pre_images(own):
        found.update(readers_of_pre_images(own))
    reads_document = any(overlap(path, DOCUMENT) for path in read_paths(own.mongo_pipeline))
    if uses_post_images(own) and reads_document:
        found.add("MONGO_PIPELINE")
    return sorted(found - {"MONGO_QUERY", "NATS_PAYLOAD"})


def _unpublished_versions(own: CollectionSettings) -> Mapping[str, str]:
    """Return the versions that payloads lack, each with the setting that stops asking for it."""
    versions = {}
    if uses_pre_images(own) and "NATS_PAYLOAD" in readers_of_pre_images(own):
        versions["before the change"] = "MONGO_FULL_DOCUMENT_BEFORE_CHANGE=off"
    if uses_post_images(own):
        versions["after an update"] = "MONGO_FULL_DOCUMENT=updateLookup"
    return versions


def how_to_enable(namespaces: Collection[Namespace], *, exist: bool = True) -> str:
    """Return a remedy with the command for the first of some collections."""
    database, name = (json.dumps(it, ensure_ascii=False) for it in min(namespaces))
    command = "collMod" if exist else "create"
    others = ", and the same for each of the others" if len(namespaces) > 1 else ""
    return f"run db.getSiblingDB({database}).runCommand({{{command}: {name}, {_ENABLED}}}){others}"
