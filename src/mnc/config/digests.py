"""Digests of the settings that decide which messages are published, for comparing instances."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from mnc.config.collection import CollectionSettings
from mnc.config.settings import Settings

_RETENTION: Final = {"nats_stream_max_age", "nats_stream_max_bytes", "nats_stream_replicas"}

_NEWER: Final = (
    "mongo_query",
    "mongo_watch_updates_of",
    "mongo_ignore_updates_of",
    "nats_header_fields",
)
"""The settings for which an earlier version writes no digest."""


def setting_digests(settings: Settings, *, watched: Sequence[str]) -> Mapping[str, str]:
    """Return a digest by each setting's name. `watched` is the present MONGO_WATCH_COLLECTIONS.

    Instances of different versions compare these, so the computation must not change.
    """
    values: dict[str, object] = {"mongo_watch_collections": sorted(watched)}
    for name in CollectionSettings.model_fields.keys() - _RETENTION:
        general = _value(settings, name)
        sections = [
            (sorted(it.match), _value(it.over(settings), name)) for it in settings.collections
        ]
        # A section that only inherits the value matters if it takes precedence over a later one.
        while sections and sections[-1][1] == general:
            sections.pop()
        values[name] = general, sections
    masks = (mask for it in settings.for_sections for mask in it.mongo_mask_fields)
    if settings.mongo_mask_key is not None and any(it.endswith(":hash") for it in masks):
        values["mongo_mask_key"] = settings.mongo_mask_key.get_secret_value()
    return {name.upper(): _digest(name, value) for name, value in sorted(values.items())}


def _digest(name: str, value: object) -> str:
    return sha256(repr((name, value)).encode()).hexdigest()[:8]


def _value(settings: CollectionSettings, name: str) -> object:
    value = getattr(settings, name)
    return sorted(set(value)) if isinstance(value, tuple) else value


def differing(own: Mapping[str, str], other: Mapping[str, str]) -> Sequence[str]:
    """Return the names of the settings that both instances have, with different values.

    A version that lacks a newer setting publishes as if that setting were unset.
    """
    defaults = CollectionSettings()
    unset = {it.upper(): _digest(it, (_value(defaults, it), [])) for it in _NEWER}
    own, other = ({**unset, **it} if it else it for it in (own, other))
    return sorted(name for name in own.keys() & other.keys() if own[name] != other[name])
