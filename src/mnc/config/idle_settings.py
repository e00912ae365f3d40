"""Find settings that can have no effect, whatever the collections contain. Pure."""

from collections.abc import Iterator, Sequence

from mnc.config.collection import Section
from mnc.config.exposed_fields import section_name
from mnc.config.filter_mistakes import readers_of_pre_images
from mnc.config.selection import Selections, can_overlap, is_glob
from mnc.config.settings import Settings
from mnc.errors import Reason


def idle_settings(settings: Settings) -> Sequence[Reason]:
    """Return the sections that never apply, and the required pre-images that nothing uses."""
    return [*_hidden_sections(settings), *_unused_pre_images(settings)]


def _hidden_sections(settings: Settings) -> Iterator[Reason]:
    sections, home = settings.collections, settings.mongo_database
    selections = [Selections.of(it.match, home=home) for it in sections]
    for index, section in enumerate(sections):
        for entry in (it for it in section.match if not it.startswith("!")):
            # Taken as a name, a glob stands for the collections that only it and wider globs match.
            namespace = settings.namespace_of(entry)
            wider = (at for at in range(index) if selections[at].wants(namespace))
            hiding = (at for at in wider if not _may_spare(sections[at], section, entry, home))
            if (first := next(hiding, None)) is not None:
                yield Reason(
                    f"{section_name(sections, index)} never applies to {entry}, because "
                    f"{section_name(sections, first)} matches first",
                    "only the first matching section applies: put the more specific section "
                    "first, or merge the two; for different messages from one collection, see "
                    "docs/teams.md",
                )


def _may_spare(earlier: Section, later: Section, entry: str, home: str) -> bool:
    """Return whether a section that matches the text of a glob may miss some of its collections."""
    excluded = [it[1:] for it in earlier.match if it.startswith("!") and it not in later.match]
    is_narrower = "*" in entry and entry not in earlier.match and "?" in "".join(earlier.match)
    return is_glob(entry) and (is_narrower or can_overlap([entry], excluded, home=home))


def _unused_pre_images(settings: Settings) -> Iterator[Reason]:
    sections = settings.collections
    places = {section_name(sections, at): it.over(settings) for at, it in enumerate(sections)}
    watched = (it for it in settings.mongo_watch_collections if not it.startswith("!"))
    general = Section(match=("*",)).over(settings)
    if any(settings.for_collection(settings.namespace_of(it)) == general for it in watched):
        places["the top level"] = general
    for place, own in places.items():
        is_required = own.mongo_full_document_before_change == "required"
        has_any = not own.operations.isdisjoint({"update", "replace", "delete"})
        if is_required and has_any and not any(readers_of_pre_images(own)):
            yield Reason(
                f"{place} requires pre-images, but NATS_PAYLOAD={own.nats_payload} discards them, "
                "so no consumer sees a document's previous version",
                "set MONGO_FULL_DOCUMENT_BEFORE_CHANGE=off there; if a consumer needs pre-images, "
                "keep NATS_PAYLOAD=event, and see docs/teams.md for plain documents beside them",
            )
