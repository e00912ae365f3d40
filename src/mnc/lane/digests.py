"""The digests by which a start notices that a collection's settings have changed. Pure.

Markers and checkpoints store these digests, so the computation for existing settings must never
change: an upgrade would look like a change of the settings.
"""

import json
from collections.abc import Set as AbstractSet
from functools import cache
from hashlib import sha256
from itertools import product
from typing import get_args

from pydantic import SecretStr

from mnc.config import NO_QUERY, CollectionSettings
from mnc.config.pipeline_changes import field_changes
from mnc.model import BeforeChange, FullDocument
from mnc.position.model import FILTER_DIGEST, Hiding
from mnc.position.snapshots import Cause


def bucket_digest(own: CollectionSettings, *, key: SecretStr | None) -> str:
    """Return a digest of the settings that declare `Shapes.DOCUMENTS`.

    Add a new setting only while it has another value than its default, or every bucket is rebuilt.
    """
    secret = key.get_secret_value() if key is not None and own.mongo_mask_fields else ""
    fields = [
        sorted(own.operations),
        own.mongo_full_document,
        own.mongo_full_document_before_change,
        own.mongo_exclude_fields,
        own.mongo_mask_fields,
        own.mongo_pipeline,
        own.nats_subject,
        own.nats_payload,
        own.has_cloud_event_headers,
        secret,
    ]
    if own.mongo_include_fields:
        fields.append(sorted(own.mongo_include_fields))
    return _digest([*fields, *_filters(own)])


def hiding_digests(own: CollectionSettings, *, key: SecretStr | None) -> Hiding:
    """Return the digests of the settings that hide fields. `key` is MONGO_MASK_KEY."""
    is_keyed = any(it.endswith(":hash") for it in own.mongo_mask_fields)
    secret = key.get_secret_value() if key and is_keyed else ""
    lists: list[object] = [
        sorted(own.mongo_include_fields),
        sorted(own.mongo_exclude_fields),
        sorted(own.mongo_mask_fields),
        secret,
    ]
    changes = sorted(field_changes(own.mongo_pipeline), key=lambda it: it.path)
    return Hiding(
        lists=_digest(lists),
        pipeline=_digest([(change.path, change.value) for change in changes]),
    )


def filter_digest(own: CollectionSettings) -> str | None:
    """See `Policy.filter_digest`."""
    if not own.begins_snapshot(Cause.SETTINGS):
        return None
    if filters := _filters(own):
        return FILTER_DIGEST + _digest(filters)
    return None


def origin_digest(own: CollectionSettings) -> str:
    """See `Origin.filters`."""
    return _origin_digest(own, own.mongo_full_document, own.mongo_full_document_before_change)


@cache
def equivalent_origin_digests(own: CollectionSettings) -> AbstractSet[str]:
    """See `Policy.equivalent_filters`. Pre- and post-images don't choose documents."""
    images = product(get_args(FullDocument), get_args(BeforeChange))
    return {_origin_digest(own, document, before_change) for document, before_change in images}


def _origin_digest(own: CollectionSettings, full_document: str, before_change: str) -> str:
    filters = [sorted(own.operations), own.mongo_pipeline, own.mongo_query, *_update_lists(own)]
    return _digest([*filters, full_document, before_change])  # a filter may test either document


def _filters(own: CollectionSettings) -> list[object]:
    """Return the settings that choose documents and updates; nothing if they are all unset."""
    lists = _update_lists(own)
    if own.mongo_query == NO_QUERY and not any(lists):
        return []
    return [own.mongo_query, *lists]


def _update_lists(own: CollectionSettings) -> list[object]:
    return [sorted(own.mongo_watch_updates_of), sorted(own.mongo_ignore_updates_of)]


def _digest(fields: list[object]) -> str:
    return sha256(json.dumps(fields).encode()).hexdigest()[:12]
