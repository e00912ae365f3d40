"""Leave out the fields whose updates aren't published, because the stream may have old values."""

from functools import lru_cache
from typing import Final

from mnc.config import CollectionSettings
from mnc.config.collection import split_mask
from mnc.config.paths import is_within
from mnc.support.json_text import from_json, to_json

_CACHED_PATHS: Final = 4096


class StaleFields:
    """The fields that MONGO_WATCH_UPDATES_OF and MONGO_IGNORE_UPDATES_OF allow to be stale."""

    def __init__(self, own: CollectionSettings) -> None:
        updates = own.update_filter
        listed = (*updates.watched, *updates.ignored, *updates.queried)
        # The hash of an embedded document also covers its stale parts.
        hashed = {
            path
            for path, mask in map(split_mask, own.mongo_mask_fields)
            if mask == "hash" and any(it != path and is_within(it, path) for it in listed)
        }

        @lru_cache(_CACHED_PATHS)
        def is_current(path: str) -> bool:
            field = ".".join(it for it in path.split(".") if not it.isdecimal())
            return updates.passes(path) and hashed.isdisjoint((path, field))

        self._is_current = is_current

    def remove(self, document: bytes) -> bytes:
        """Return a document's JSON without these fields. Raises ValueError."""
        return to_json(self._current(from_json(document), ""))

    def _current(self, value: object, prefix: str) -> object:
        if isinstance(value, dict):
            return {
                name: self._current(item, f"{prefix}{name}.")
                for name, item in value.items()
                if self._is_current(f"{prefix}{name}")
            }
        if isinstance(value, list):
            return [
                self._current(item, f"{prefix}{index}.")
                for index, item in enumerate(value)
                if self._is_current(f"{prefix}{index}")
            ]
        return value
