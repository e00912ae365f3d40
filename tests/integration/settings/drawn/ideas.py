"""What teams do with MONGO_PIPELINE: each idea has its stages, and what they mean in Python."""

from collections.abc import Callable
from typing import NamedTuple

DOCUMENT = "fullDocument"
PRE_IMAGE = "fullDocumentBeforeChange"

WHOLE = ""
"""Stands for all fields."""


class Idea(NamedTuple):
    stages: Callable[[str], list]
    """Returns the stages for `fullDocument` or for the pre-image."""
    result: Callable[[dict], dict] = dict
    """Returns what is published of a document."""
    sets: str | None = None
    removes: str | None = None
    is_computed: bool = False
    """Whether the field that it `sets` depends on the document."""
    is_rewrite: bool = False
    """Whether that field's stored value may be what the idea withholds."""


def without(document, path):
    """Return a document without the field at a dotted path."""
    name, _, below = path.partition(".")
    if below and name in document:
        return document | {name: without(document[name], below)}
    return {key: value for key, value in document.items() if key != path}


def _setting(field, value, result, **facts):
    """Return an idea that sets a field. `value` gets the name of a document, with its `$`."""

    def stages(part):
        return [{"$set": {f"{part}.{field}".rstrip("."): value(f"${part}")}}]

    return Idea(stages, result, sets=field, **facts)


def _matching(query):
    return Idea(lambda part: [{"$match": query}] if part == DOCUMENT else [])


def _through_a_temporary_field(part):
    return [
        {"$addFields": {part: {"temporary": {"$toUpper": f"${part}.org"}}}},
        {"$set": {f"{part}.org": f"${part}.temporary"}},
        {"$unset": f"{part}.temporary"},
    ]


def _renaming(part):
    return [
        {"$set": {f"{part}.bin": {"$substrCP": [f"${part}.card", 0, 4]}}},
        {"$unset": f"{part}.card"},
    ]


_COMPUTED = {"is_computed": True}
_REWRITTEN = {"is_computed": True, "is_rewrite": True}

IDEAS = {
    "adds the source": _setting(
        "source", lambda _: "$ns.coll", lambda it: it | {"source": it["home"]}
    ),
    "adds a zone": _setting(
        "zone",
        lambda part: {"$toLower": f"{part}.region"},
        lambda it: it | {"zone": it["region"].lower()},
        **_COMPUTED,
    ),
    "adds a zone with a fallback": _setting(
        "zone",
        lambda part: {"$toLower": {"$ifNull": [f"{part}.region", f"${PRE_IMAGE}.region"]}},
        lambda it: it | {"zone": it["region"].lower()},
        **_COMPUTED,
    ),
    "normalises": _setting(
        "region",
        lambda part: {"$toLower": f"{part}.region"},
        lambda it: it | {"region": it["region"].lower()},
        **_REWRITTEN,
    ),
    "normalises in steps": Idea(
        _through_a_temporary_field, lambda it: it | {"org": it["org"].upper()}, "org", **_REWRITTEN
    ),
    "blanks": _setting(
        "auth.key",
        lambda _: None,
        lambda it: it | {"auth": it["auth"] | {"key": None}},
        is_rewrite=True,
    ),
    "shortens": _setting(
        "card",
        lambda part: {"$substrCP": [f"{part}.card", 0, 4]},
        lambda it: it | {"card": it["card"][:4]},
        **_REWRITTEN,
    ),
    "asks for consent": _setting(
        "email",
        lambda part: {"$cond": [f"{part}.consent", f"{part}.email", "$$REMOVE"]},
        lambda it: it if it["consent"] else without(it, "email"),
        **_REWRITTEN,
    ),
    "merges": _setting(
        WHOLE,
        lambda part: {"$mergeObjects": [part, {"version": 2}]},
        lambda it: it | {"version": 2},
        **_REWRITTEN,
    ),
    "renames": Idea(
        _renaming,
        lambda it: without(it, "card") | {"bin": it["card"][:4]},
        sets="bin",
        removes="card",
        **_COMPUTED,
    ),
    "unsets": Idea(
        lambda part: [{"$unset": f"{part}.ssn"}], lambda it: without(it, "ssn"), removes="ssn"
    ),
    "projects": Idea(
        lambda part: [{"$project": {f"{part}.auth.key": 0}}],
        lambda it: without(it, "auth.key"),
        removes="auth.key",
    ),
    "drops replacements": _matching({"operationType": {"$ne": "replace"}}),
    "matches": _matching({f"{DOCUMENT}.plan": "paid"}),
}

RIVALS = (
    {"adds a zone", "adds a zone with a fallback"},
    {"blanks", "projects"},
    {"shortens", "renames"},
)
"""The ideas that change the same field."""
