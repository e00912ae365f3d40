"""Digests of the settings that decide which messages are published, for comparing instances."""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

from mnc.config.collection import CollectionSettings, Shapes
from mnc.config.settings import Settings

_COMPARED: Final = [
    name
    for name in CollectionSettings.model_fields
    if CollectionSettings.shapes(name) is not Shapes.NOTHING
]


def setting_digests(settings: Settings, *, watched: Sequence[str]) -> Mapping[str, str]:
    """Return a digest by each setting's name. `watched` is the present MONGO_WATCH_COLLECTIONS.

    Instances of different versions compare these, so the computation must not change.
    """
    values: dict[str, object] = {"mongo_watch_collections": sorted(watched)}
    for name in _COMPARED:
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
    unset = {name.upper(): _digest(name, (_value(defaults, name), [])) for name in _COMPARED}
    own, other = ({**unset, **digests} if digests else digests for digests in (own, other))
    return sorted(name for name in own.keys() & other.keys() if own[name] != other[name])
