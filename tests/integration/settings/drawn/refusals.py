"""The reasons for which the manual says that settings are refused. Uses none of mnc's rules.

Each reason is a part of its error message. If a new rule refuses settings, state it here.
"""

from dataclasses import replace

from tests.integration.settings.drawn.ideas import IDEAS, WHOLE

OTHER_PRE_IMAGE = "doesn't change alike in"


def reasons_against(section):
    """Return the reasons to refuse a section."""
    own = section.choices
    reasons = contradictions(own)
    if _reveals(own, hidden_by=section.top_level):
        reasons.add("which the top level hides")
    # Only what the section hides by itself counts, not what it inherits.
    written = replace(type(own)(), **section.overrides)
    if section.backup and _reveals(section.top_level, hidden_by=written):
        reasons.add("hides less than")
    return reasons


def contradictions(own):
    """Return the reasons why one collection's settings can't work together."""
    has_updates = "update" in own.published
    has_deletes = "delete" in own.published
    has_changes = not own.published.isdisjoint({"update", "replace", "delete"})
    may_lack_document = own.full_document in {"off", "whenAvailable"}
    has_both_images = own.full_document == own.pre_image == "required"
    changed = {idea.sets for idea in own.ideas}
    uses_pre_image = own.pre_image != "off" and (
        has_deletes or (has_updates and own.full_document != "required")
    )
    copied = {own.routed, own.header} - {None}
    # A bucket's operations are in the stream too, but its keys don't depend on the subject's field.
    listed = set(own.operations)
    reasons = {
        "payload format needs the full document": (
            own.payload == "document" and has_updates and may_lack_document
        ),
        "MONGO_QUERY needs the document": own.has_query and may_lack_document,
        "which MONGO_QUERY reads": own.has_query and WHOLE in changed,
        "is for collections that publish only inserts": (
            own.placeholder == "partition:4" and has_changes
        ),
        "{tenant:PATH} needs the document": (
            own.placeholder == "tenant" and has_changes and not has_both_images
        ),
        "which NATS_SUBJECT reads": own.placeholder == "tenant" and changed & {own.routed, WHOLE},
        "also for deletes": own.route and "delete" in listed and own.pre_image == "off",
        "also for updates": (
            own.route and "update" in listed and may_lack_document and own.pre_image != "required"
        ),
        "would silently drop": (
            "matches" in own.pipeline.ideas and own.full_document == "whenAvailable" and has_updates
        ),
        "would never get its new value": (
            own.full_document == "off"
            and has_updates
            and any(it.is_computed and _passes_lists(own, it.sets) for it in own.ideas)
        ),
        OTHER_PRE_IMAGE: (
            uses_pre_image
            and copied
            and changed & {*copied, WHOLE}
            and not (own.pipeline.has_pre_image or own.pipeline.correction)
        ),
    }
    return {reason for reason, applies in reasons.items() if applies}


def _reveals(own, *, hidden_by):
    """Return whether `own` may publish a value that other settings withhold."""
    if hidden_by.included and not own.included:
        return True
    if any(_shows(own, field) for field in _hidden(hidden_by)):
        return True
    others = set(hidden_by.pipeline.ideas) - set(own.pipeline.ideas)
    return any(IDEAS[name].is_rewrite and _shows(own, IDEAS[name].sets) for name in others)


def _hidden(own):
    return {*own.excluded, *own.redacted, *(idea.removes for idea in own.ideas)} - {None}


def _shows(own, field):
    return _passes_lists(own, field) and _hidden(own).isdisjoint({field, field.partition(".")[0]})


def _passes_lists(own, field):
    """Return whether a field is published, if only in masked form."""
    if field == WHOLE:
        return True
    if own.included and not any(f"{it}.".startswith(f"{field}.") for it in own.included):
        return False
    return {*own.excluded}.isdisjoint({field, field.partition(".")[0]})
