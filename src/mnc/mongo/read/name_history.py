"""Summarize what discovery's events say about each collection name. Pure."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from mnc.encode.event import token_of
from mnc.model import ChangeEvent, Namespace, ResumeToken


@dataclass(slots=True)
class NameHistory:
    """What has happened to a name in a run of events."""

    exists: bool = True
    """Whether a collection has the name after these events."""
    was_dropped: bool = False
    """Whether a collection of this name was dropped, or renamed to another name."""
    created_at: ResumeToken | None = None
    """The `create` event of the present collection, if that is among the events."""
    renamed_at: ResumeToken | None = None
    """The `rename` event that put the present collection in place, if that is among the events."""
    was_renamed_to: bool = False
    """Whether any collection was renamed to this name, and so had documents without events."""
    was_vacant: bool = False
    """Whether a rename since the last drop has taken the name while no collection had it."""
    began_by_rename: ResumeToken | None = None
    """The name's first event, if that is a rename which replaced no collection."""


def add_events(
    histories: dict[Namespace, NameHistory], events: Iterable[ChangeEvent], *, after: ResumeToken
) -> None:
    """Add the expanded events that follow the token `after` to `histories`."""
    for change in events:
        if (token := token_of(change)) <= after:
            continue
        operation = change["operationType"]
        for place, namespace in _collections(change):
            is_first = namespace not in histories
            history = histories.setdefault(namespace, NameHistory())
            history.exists = place == "to" or operation not in {"drop", "rename"}
            if not history.exists:
                history.was_dropped, history.was_vacant = True, False
                history.created_at = history.renamed_at = None
            elif operation == "create":
                history.created_at = token
            elif place == "to":
                history.created_at, history.renamed_at = None, token
                history.was_renamed_to = True
                if not _replaces_collection(change):
                    history.was_vacant = True
                    history.began_by_rename = token if is_first else history.began_by_rename


def _replaces_collection(rename: ChangeEvent) -> bool:
    match rename.get("operationDescription"):
        case {"dropTarget": _}:
            return True
    return False


def _collections(change: ChangeEvent) -> Iterator[tuple[str, Namespace]]:
    """Yield the collections in an event, each with its field. A rename has two."""
    for place in ("ns", "to"):
        match change.get(place):
            case {"db": str(database), "coll": str(name)}:
                yield place, Namespace(database=database, collection=name)
