"""Decide whether a collection's published events can use its pre- and post-images. Pure.

A change stream reads every write of its collections, and `mnc` drops the unwanted operations later.
With `required`, MongoDB would therefore fail on an event that nobody publishes, such as the delete
that cleans up an outbox. So the change stream's options, and the report of missing images, both
follow from these two functions.
"""

from functools import cache

from mnc.config.collection import CollectionSettings
from mnc.config.filter_mistakes import rejects_all
from mnc.config.query import NO_QUERY


@cache
def uses_post_images(own: CollectionSettings) -> bool:
    """Return whether the settings ask for post-images, and an update can lead to a message."""
    is_requested = own.mongo_full_document in {"whenAvailable", "required"}
    return is_requested and _can_be_published(own, "update")


@cache
def uses_pre_images(own: CollectionSettings) -> bool:
    """Return whether the settings ask for pre-images, and a change can lead to a message."""
    is_requested = own.mongo_full_document_before_change != "off"
    changes = ("update", "replace", "delete")
    return is_requested and any(_can_be_published(own, it) for it in changes)


def _can_be_published(own: CollectionSettings, operation: str) -> bool:
    if rejects_all(own, operation):
        return False
    # A write becomes a delete if its document leaves the query or its tenant.
    can_become_delete = own.mongo_query != NO_QUERY or bool(own.update_filter.tenants)
    return operation in own.operations or (can_become_delete and "delete" in own.operations)
