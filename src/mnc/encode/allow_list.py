"""Reduce an event's documents to the fields in MONGO_INCLUDE_FIELDS.

Only the values at or below a listed path remain, and `_id`. The documents and arrays on the way to
a listed path keep their structure. Any other value on that way becomes null: with `address.city`,
an `address` that is a string may contain the street, but a consumer that applies updates still has
to learn that the city is gone.

In a document, a name is just a name. But `updateDescription` has dotted paths, in which a number
may be an array index or a name, and a dot may be part of a name. Such a path has its usual meaning,
unless `disambiguatedPaths` or one of the event's documents shows another.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Literal, TypeAlias

from bson import DBRef

from mnc.model import ChangeEvent

Allowed: TypeAlias = Mapping[str, "Allowed"] | Literal[True]
"""What remains of a value: all of it, or these fields. If there are none, the value is removed."""

PATH_LISTS: Final = ("removedFields", "truncatedArrays", "disambiguatedPaths")
"""The fields of an `updateDescription` that have the paths of fields, but not their values."""

DOCUMENTS: Final = ("fullDocument", "fullDocumentBeforeChange")

_Steps = Sequence[str | int]
"""An unambiguous path: names and array indexes."""

_MAX_INDEX_DIGITS: Final = 18


def allow_list(paths: Sequence[str]) -> Allowed:
    """Return the tree of these paths and `_id`. Without paths, everything is allowed."""
    tree: Allowed = {"_id": True} if paths else True
    for path in paths:
        branch: Allowed = True
        for name in reversed(path.split(".")):
            branch = {name: branch}
        tree = _union(tree, branch)
    return tree


def is_index(name: str) -> bool:
    """Return whether a name in a path may be an array index."""
    return name.isascii() and name.isdecimal()


def keep_allowed(change: ChangeEvent, tree: Allowed) -> dict[str, object]:
    """Return a copy of a change event with only the allowed fields in its documents."""
    kept = dict(change)
    if tree is True:
        return kept
    for name in kept.keys() & DOCUMENTS:
        kept[name] = _keep(kept[name], tree)
    at_path = partial(_at_path, change, tree)
    if "documentKey" in kept:  # the names of shard keys are dotted paths, too
        kept["documentKey"] = _keep(kept["documentKey"], tree, at_path)
    if isinstance(description := kept.get("updateDescription"), dict):
        update = dict(description)
        for name, value in description.items():
            if name == "updatedFields":
                update[name] = _keep(value, tree, at_path)
            elif name in PATH_LISTS and isinstance(value, list):
                update[name] = _keep_listed(value, at_path)
            elif name in PATH_LISTS and isinstance(value, dict):
                update[name] = {path: value[path] for path in value if at_path(path)}
        kept["updateDescription"] = update
    return kept


def _keep_listed(items: Iterable[object], at_path: Callable[[object], Allowed]) -> list[object]:
    """Return the paths, or the items of `truncatedArrays`, that refer to allowed fields."""
    kept = []
    for item in items:
        path = item.get("field") if isinstance(item, dict) else item
        if at_path(path):
            kept.append(item)
    return kept


def _keep(value: object, tree: Allowed, at_path: Callable[[str], Allowed] | None = None) -> object:
    """Return what remains of a value. With `at_path`, the value's own names are paths."""
    if tree is True:
        return value
    if not tree:
        return None
    if isinstance(value, list):
        if any(map(is_index, tree)):
            return [_keep(it, _follow(tree, [index]), at_path) for index, it in enumerate(value)]
        return [_keep(it, tree, at_path) for it in value]
    if (fields := _fields(value)) is None:
        return None
    find = tree.get if at_path is None else at_path
    kept = {}
    for name, child in fields.items():
        below = find(name)
        if below is True:
            kept[name] = child
        elif below:
            kept[name] = _keep(child, below)
    return kept


def _fields(value: object) -> Mapping[str, object] | None:
    if isinstance(value, dict):
        return value
    return value.as_doc() if isinstance(value, DBRef) else None


def _at_path(change: ChangeEvent, tree: Allowed, path: object) -> Allowed:
    """Return what is allowed at a dotted path of this event."""
    if not isinstance(path, str):
        return {}
    first, *others = path.split(".")
    if not others:
        return _follow(tree, [first])
    match change.get("updateDescription"):
        case {"disambiguatedPaths": dict(known)} if isinstance(known.get(path), list):
            return _follow(tree, known[path] or [path])
    usual: list[str | int] = [first]
    for name in others:
        step = int(name[:_MAX_INDEX_DIGITS]) if is_index(name) else name
        usual.append(step)
    for document in DOCUMENTS:
        for steps in _meanings(path, change.get(document)):
            below = _follow(tree, steps)
            if not below:
                return {}
            if below is not True and isinstance(steps[-1], str):
                usual[len(steps) - 1] = steps[-1]  # a listed number, which is a name here
    return _follow(tree, usual)


def _meanings(path: str, value: object) -> Iterator[_Steps]:
    """Yield each way in which a path, or its beginning, leads into a value."""
    names = path.split(".")
    children: list[tuple[str | int, int, object]] = []
    if (fields := _fields(value)) is not None:
        starts = (".".join(names[:count]) for count in range(1, len(names) + 1))
        if len(names) > len(fields):  # a name may have thousands of dots
            starts = (name for name in fields if f"{path}.".startswith(f"{name}."))
        children = [(name, len(name), fields[name]) for name in starts if name in fields]
    elif isinstance(value, list) and is_index(names[0]):
        index = int(names[0][:_MAX_INDEX_DIGITS])
        if index < len(value):
            children = [(index, len(names[0]), value[index])]
    for step, length, child in children:
        yield [step]
        if length < len(path):
            for rest in _meanings(path[length + 1 :], child):
                yield [step, *rest]


def _follow(tree: Allowed, steps: Iterable[object]) -> Allowed:
    for step in steps:
        if tree is True:
            break
        below = tree.get(str(step), {})
        if isinstance(step, int):  # names apply to every element of an array
            below = _union(below, {name: it for name, it in tree.items() if not is_index(name)})
        tree = below
    return tree


def _union(one: Allowed, other: Allowed) -> Allowed:
    if one is True or other is True:
        return True
    union = {**one}
    for name, below in other.items():
        union[name] = _union(one.get(name, {}), below)
    return union
