"""Find fields that the settings hide in one place, and publish all the same. Pure.

A section's list replaces the top-level list, and only the first matching section applies. So each
collection's effective settings are compared with everything else that was written for it.
"""

from collections.abc import Collection, Iterator, Sequence

from mnc.config.aggregation_pipeline import computed_paths, removed_paths
from mnc.config.collection import CollectionSettings, Section, is_within
from mnc.config.query import NO_QUERY
from mnc.config.selection import Selections
from mnc.config.settings import Settings
from mnc.errors import Reason
from mnc.model import Namespace

_NOTHING_HIDDEN = CollectionSettings()


def exposed_fields(settings: Settings, watched: Collection[Namespace] = ()) -> Sequence[Reason]:
    """Return the mistakes for the collections that the settings name, and for `watched`.

    Only existing collections show that two globs such as `user_*` and `*_eu` overlap.
    """
    sections = settings.collections
    entries = [*settings.mongo_watch_collections, *(it for each in sections for it in each.match)]
    # Taken as a name, a glob stands for the collections that only it and wider globs match.
    named = (settings.namespace_of(it) for it in entries if not it.startswith("!"))
    selections = [Selections.of(it.match, home=settings.mongo_database) for it in sections]
    matches = {
        tuple(index for index, it in enumerate(selections) if it.wants(namespace))
        for namespace in (*filter(settings.selections.wants, named), *watched)
    } - {()}
    found = {*_empty_allow_list(settings, "at the top level")}
    for first, *others in matches:
        own, name = sections[first].over(settings), section_name(sections, first)
        found.update(_empty_allow_list(sections[first], f"in {name}"))
        if paths := _published(settings, own):
            problem = (
                f"{name} publishes {', '.join(paths)}, which the top level hides from other "
                "collections"
            )
            remedy = (
                "a section's list replaces the top-level list, so repeat these fields in it; to "
                "publish them, move the top-level list to a section for the other collections"
            )
            found.add(Reason(problem, remedy))
        for other in others:
            is_default = any(other in it and first not in it for it in matches)
            is_default &= all(other in it for it in matches if first in it)
            written = sections[other].over(_NOTHING_HIDDEN)
            is_exception = is_default and bool(sections[first].mongo_include_fields)
            if lost := [*_lost(written, own, is_exception=is_exception)]:
                problem = (
                    f"{name} takes precedence over {section_name(sections, other)}, and "
                    f"publishes what that section hides: {', '.join(lost)}"
                )
                remedy = (
                    "only the first matching section applies: reorder the sections, repeat the "
                    "setting, or exclude the shared collections from one `match` with !"
                )
                found.add(Reason(problem, remedy))
    return sorted(found)


def section_name(sections: Sequence[Section], index: int) -> str:
    """Return how messages refer to a section."""
    return f"the section collections[{index}] ({','.join(sections[index].match)})"


def _empty_allow_list(written: CollectionSettings, place: str) -> Iterator[Reason]:
    if "mongo_include_fields" in written.model_fields_set and not written.mongo_include_fields:
        yield Reason(
            f"mongo_include_fields is empty {place}, which publishes all fields rather than none",
            "to publish no field, list only _id; if you do want all fields, remove "
            "mongo_include_fields here and from the top level, and set it in each "
            "[[collections]] section that needs it",
        )


def _lost(
    written: CollectionSettings, own: CollectionSettings, *, is_exception: bool
) -> Iterator[str]:
    """Yield what an overruled section hides, and `own` publishes.

    `is_exception` means that `own` has an allow-list for some of the overruled section's
    collections. Such a list names its fields deliberately.
    """
    yield from _published(written, own)
    if written.mongo_include_fields and not own.mongo_include_fields:
        yield "the fields outside its mongo_include_fields"
    elif not is_exception:
        listed = own.mongo_include_fields
        yield from (it for it in listed if not written.includes(it) and _shows(own, it))
    if written.mongo_query != NO_QUERY and own.mongo_query == NO_QUERY:
        yield "the documents outside its mongo_query"


def _published(written: CollectionSettings, own: CollectionSettings) -> Sequence[str]:
    """Return the fields that `written` hides by name, and `own` doesn't."""
    return [
        path
        for path in (*written.hidden_fields, *_unset(written))
        if _shows(own, path) and (path in written.hidden_fields or not _is_in(path, _unset(own)))
    ]


def _shows(own: CollectionSettings, path: str) -> bool:
    return own.includes(path, partly=True) and not _is_in(path, own.hidden_fields)


def _is_in(path: str, others: Collection[str]) -> bool:
    return any(is_within(path, it) for it in others)


def _unset(own: CollectionSettings) -> Sequence[str]:
    """Return the stored fields that the pipeline removes from documents."""
    removed = {*removed_paths(own.mongo_pipeline)} - {*computed_paths(own.mongo_pipeline)}
    return sorted(it.partition(".")[2] for it in removed if it.startswith("fullDocument."))
