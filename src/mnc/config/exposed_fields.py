"""Find fields that the settings hide in one place, and publish all the same. Pure.

A section's list replaces the top-level list, and only the first matching section applies. So each
collection's effective settings are compared with everything else that was written for it.

Sections also apply by name, so a copy of a collection escapes its section. `ExposingGlobs` finds
the globs under which such a copy would be published with more than the original.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache, cached_property
from typing import NamedTuple

from mnc.config.aggregation_pipeline import changed_paths, computed_paths, removed_paths
from mnc.config.collection import CollectionSettings, Section, is_within, split_mask
from mnc.config.query import NO_QUERY
from mnc.config.selection import Selections, can_overlap, is_glob
from mnc.config.settings import Settings
from mnc.errors import Reason
from mnc.formatting import format_names
from mnc.model import Namespace

_NOTHING_HIDDEN = CollectionSettings()
_READS_DOCUMENT = re.compile(r"fullDocument\b|\$\$(ROOT|CURRENT)")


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


class _Glob(NamedTuple):
    """A glob, and the sections for its databases that hide something."""

    pattern: Namespace
    selections: Selections
    sections: Sequence[int]


class ExposingGlobs:
    """The globs that hide less than a section for one of their databases.

    Only the settings are consulted, because no name and no event says what a copy was made from.
    """

    def __init__(self, settings: Settings, selections: Selections) -> None:
        """Take the globs from `selections`, which can change without a restart."""
        self.selections = selections
        self._settings = settings
        self._written = [section.over(_NOTHING_HIDDEN) for section in settings.collections]
        self._exposed = cache(self._compare)

    def warnings(self) -> Iterator[Reason]:
        """Yield a warning for each of these globs."""
        for glob in self._globs:
            own = self._settings.for_collection(glob.pattern)
            hiding = [index for index in glob.sections if self._exposed(index, own)]
            names = [section_name(self._settings.collections, index) for index in hiding]
            yield Reason(
                f"the glob {self._settings.key_of(glob.pattern)} hides less than "
                f"{format_names(names)}, so a backup or a renamed collection that the glob matches "
                f"would publish {', '.join(self._exposed_in(hiding, own))}",
                "hide these fields at the top level and in each section with a list of its own, or "
                "watch collections by name; until then, a collection that arrives by `$out` "
                "or a rename gets no automatic snapshot, but its changes are published; see "
                "docs/fields.md#copies-of-a-collection",
            )

    def exposed_by(self, namespace: Namespace) -> Sequence[str]:
        """Return what a collection publishes and a section hides, if such a glob found it."""
        if not self._globs or self.selections.searched_in(namespace) is None:
            return ()
        matching = (glob for glob in self._globs if glob.selections.wants(namespace))
        sections = {index for glob in matching for index in glob.sections}
        return self._exposed_in(sections, self._settings.for_collection(namespace))

    def why_withheld(self, namespace: Namespace) -> str:
        """Return the message of a collection's problem `snapshot_withheld`."""
        message = "the collection arrived by `$out` or a rename, and got no snapshot"
        if exposed := self.exposed_by(namespace):
            return f"{message}, which would publish what a section hides: {', '.join(exposed)}"
        return f"{message}, because its glob hid less than a section at that time"

    @cached_property
    def _globs(self) -> Sequence[_Glob]:
        settings, home, found = self._settings, self.selections.home, []
        hiding = [at for at in range(len(self._written)) if self._exposed(at, _NOTHING_HIDDEN)]
        for pattern in self._patterns() if hiding else ():
            databases, own = [f"{pattern.database}.*"], settings.for_collection(pattern)
            sections = [
                index
                for index in hiding
                if can_overlap(databases, settings.collections[index].match, home=home)
            ]
            if self._exposed_in(sections, own):
                found.append(_Glob(pattern, Selections.of([str(pattern)], home=home), sections))
        return found

    def _patterns(self) -> Collection[Namespace]:
        """Return the watched globs, and the globs in `match` that give some of them other settings.

        Taken as a name, a glob stands for the collections that only it and wider globs match.
        """
        watched = [
            Namespace.within(database, glob)
            for database, selection in self.selections.databases.items()
            for glob in selection.globs
        ]
        entries = (
            entry.removeprefix("!")
            for section in self._settings.collections
            for entry in section.match
        )
        narrower = [
            pattern
            for pattern in map(self._settings.namespace_of, entries)
            if is_glob(pattern.collection)
            and can_overlap([str(pattern)], map(str, watched), home=self.selections.home)
        ]
        return dict.fromkeys([*watched, *narrower]).keys()

    def _exposed_in(self, sections: Collection[int], own: CollectionSettings) -> Sequence[str]:
        return sorted({what for index in sections for what in self._exposed(index, own)})

    def _compare(self, section: int, own: CollectionSettings) -> Sequence[str]:
        return [*_exposed_in_copy(self._written[section], own)]


def _exposed_in_copy(written: CollectionSettings, own: CollectionSettings) -> Iterator[str]:
    """Yield what the settings `written` hide from a snapshot, and `own` would publish.

    This is stricter than `_lost`, because nobody has chosen `own` for the documents of a copy.
    """
    yield from _lost(written, own, is_exception=False)
    hashed = _hashed(own)
    for path in {*written.hidden_fields} - {*_hashed(written)}:
        if own.includes(path, partly=True) and _is_in(path, hashed):
            yield f"a hash of {path}"
    if written.mongo_query != NO_QUERY and own.mongo_query not in {NO_QUERY, written.mongo_query}:
        yield "the documents outside its mongo_query"
    for stage in json.loads(written.mongo_pipeline):
        if stage not in json.loads(own.mongo_pipeline):
            yield from _hidden_by_stage(stage, own)


def _hidden_by_stage(stage: Mapping[str, object], own: CollectionSettings) -> Iterator[str]:
    """Yield what a stage may hide. A field that it sets may replace a stored value."""
    pipeline = json.dumps([stage])
    if "$match" in stage and _READS_DOCUMENT.search(pipeline):
        yield "the documents that its mongo_pipeline rejects"
    for changed in changed_paths(pipeline):
        root, _, path = changed.partition(".")
        if root == "fullDocument" and not path:
            yield "the documents that its mongo_pipeline removes or replaces"
        elif root == "fullDocument" and _shows(own, path) and not _is_in(path, _unset(own)):
            yield path


def _hashed(own: CollectionSettings) -> Sequence[str]:
    return [path for path, mask in map(split_mask, own.mongo_mask_fields) if mask == "hash"]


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
