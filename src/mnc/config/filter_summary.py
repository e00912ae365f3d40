"""Describe a collection's filters for the status, the web UI and the metrics. Pure."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Final

from mnc.config.aggregation_pipeline import NO_PIPELINE
from mnc.config.collection import CollectionSettings
from mnc.config.query import NO_QUERY

_MAX_CHARACTERS: Final = 200
"""The status repeats a filter for each collection, and a query may list thousands of values."""


def filter_summary(own: CollectionSettings, *, shows_values: bool) -> Mapping[str, str]:
    """Return the settings in use that choose documents, updates or fields, by their names.

    A query may name ids or the values of hidden fields, and anyone may read the status. So its
    strings and numbers are left out unless `shows_values`, and hidden fields are only counted.
    """
    query, pipeline = (
        text if shows_values else _without_values(json.loads(text))
        for text in (own.mongo_query, own.mongo_pipeline)
    )
    texts = {
        "MONGO_QUERY": "" if query == NO_QUERY else query,
        "MONGO_PIPELINE": "" if pipeline == NO_PIPELINE else pipeline,
        "MONGO_WATCH_UPDATES_OF": ",".join(own.mongo_watch_updates_of),
        "MONGO_IGNORE_UPDATES_OF": ",".join(own.mongo_ignore_updates_of),
        "MONGO_INCLUDE_FIELDS": ",".join(own.mongo_include_fields),
        "MONGO_EXCLUDE_FIELDS": _counted(own.mongo_exclude_fields),
        "MONGO_MASK_FIELDS": _counted(own.mongo_mask_fields),
    }
    return {
        name: text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]}…"
        for name, text in texts.items()
        if text
    }


def _counted(paths: Sequence[str]) -> str:
    return f"{len(paths)} field{'s' * (len(paths) > 1)}" if paths else ""


def _without_values(value: object) -> str:
    match value:
        case dict(fields):
            members = (f'"{name}":{_without_values(it)}' for name, it in fields.items())
            return f"{{{','.join(members)}}}"
        case list(items):
            return f"[{','.join(dict.fromkeys(map(_without_values, items)))}]"
        case str(text):
            is_path = re.fullmatch(r"\$\$?[A-Za-z_][\w.]*", text)
            return f'"{text}"' if is_path else '"…"'
        case None | bool():
            return json.dumps(value)
        case _:
            return "…"
