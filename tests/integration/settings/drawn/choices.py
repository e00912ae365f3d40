"""A collection's settings as its team means them, and the seeded draw of such settings."""

import json
from dataclasses import dataclass, fields, replace

from tests.integration.settings.drawn.ideas import DOCUMENT, IDEAS, PRE_IMAGE, RIVALS, without

WRITES = ("insert", "update", "replace", "delete")
_OF_COPIES = (*WRITES, "drop", "rename", "dropDatabase")
_BOUNDARIES = ("snapshotBegin", "snapshotEnd")

_ALLOW_LIST = ("status", "plan", "region", "org", "name", "email", "zone", "source", "auth.kind")


@dataclass(frozen=True)
class Pipeline:
    ideas: tuple[str, ...] = ()
    has_pre_image: bool = False
    """Whether every stage is repeated for the pre-image."""
    correction: str | None = None
    """The text that an error has printed for this pipeline."""

    def __str__(self):
        parts = (DOCUMENT, PRE_IMAGE) if self.has_pre_image else (DOCUMENT,)
        stages = [it for name in self.ideas for part in parts for it in IDEAS[name].stages(part)]
        return self.correction or json.dumps(stages)


@dataclass(frozen=True)
class Choices:
    """The effective settings of a collection."""

    pipeline: Pipeline = Pipeline()
    has_query: bool = False
    full_document: str = "updateLookup"
    pre_image: str = "off"
    operations: tuple[str, ...] = _OF_COPIES
    route: tuple[str, str] | None = None
    """A placeholder of the subject, such as `tenant`, and its field."""
    header: str | None = None
    excluded: tuple[str, ...] = ()
    redacted: tuple[str, ...] = ()
    included: tuple[str, ...] = ()
    watched: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    payload: str = "event"
    snapshot: str = "initial"
    has_bucket: bool = False

    @property
    def ideas(self):
        return [IDEAS[name] for name in self.pipeline.ideas]

    @property
    def published(self):
        """The operations, including those that a bucket adds."""
        return {*self.operations, *(_OF_COPIES if self.has_bucket else ())}

    @property
    def placeholder(self):
        return self.route and self.route[0]

    @property
    def routed(self):
        return self.route and self.route[1]

    def as_toml(self, names=None):
        """Return the lines for some of these choices; by default, for all."""
        subject = "{stream}.{collection}.{operation}.{id}"
        if self.route:
            subject += f".{{{self.placeholder}:{self.routed}}}"
        settings = {
            "pipeline": ("mongo_pipeline", str(self.pipeline)),
            "has_query": ("mongo_query", '{"status": "open"}' if self.has_query else "{}"),
            "full_document": ("mongo_full_document", self.full_document),
            "pre_image": ("mongo_full_document_before_change", self.pre_image),
            "operations": ("mongo_watch_operations", [*self.operations, *_BOUNDARIES]),
            "route": ("nats_subject", subject),
            "header": ("nats_header_fields", [f"{self.header}:X-Field"] if self.header else []),
            "excluded": ("mongo_exclude_fields", self.excluded),
            "redacted": ("mongo_mask_fields", [f"{it}:redact" for it in self.redacted]),
            "included": ("mongo_include_fields", self.included),
            "watched": ("mongo_watch_updates_of", self.watched),
            "ignored": ("mongo_ignore_updates_of", self.ignored),
            "payload": ("nats_payload", self.payload),
            "snapshot": ("mongo_snapshot", self.snapshot),
            "has_bucket": ("nats_kv_bucket", "{collection}" if self.has_bucket else ""),
        }
        written = [settings[name] for name in (settings if names is None else names)]
        # An empty allow-list is an error, and so is an empty bucket outside of a section.
        omitted = {("mongo_include_fields", "[]"), ("nats_kv_bucket", '""')}
        lines = [(name, json.dumps(value)) for name, value in written]
        return "".join(f"{name} = {text}\n" for name, text in lines if (name, text) not in omitted)

    def selects(self, document):
        """Return whether a version of a document is meant to be published."""
        if self.has_query and document["status"] != "open":
            return False
        return "matches" not in self.pipeline.ideas or document["plan"] == "paid"

    def shown(self, document):
        """Return what is published of a version of a document."""
        for idea in self.ideas:
            document = idea.result(document)
        if self.included:
            kept = {name: document[name] for name in ("_id", *self.included) if name in document}
            document = kept | {"auth": {"kind": document["auth"]["kind"]}}
        for path in self.excluded:
            document = without(document, path)
        return document | {name: "[redacted]" for name in self.redacted if name in document}


@dataclass(frozen=True)
class Section:
    """A `[[collections]]` section, with the entry of MONGO_WATCH_COLLECTIONS that it needs."""

    name: str
    overrides: dict
    layout: str
    """How its collection is selected: by `name`, by a `glob`, or by its name `under a glob`."""
    top_level: Choices

    @property
    def choices(self):
        return replace(self.top_level, **self.overrides)

    @property
    def entry(self):
        return self.name if self.layout == "name" else f"{self.name}*"

    @property
    def backup(self):
        """Another collection of the glob, which the section doesn't match; or None."""
        return f"{self.name}_old" if self.layout == "under a glob" else None

    def as_toml(self):
        match = self.entry if self.layout == "glob" else self.name
        return f'[[collections]]\nmatch = "{match}"\n{self.choices.as_toml(self.overrides)}'


THEMES = (
    {},
    {"has_bucket": True, "payload": "document", "snapshot": "when_needed"},
    {"route": ("tenant", "org"), "full_document": "required", "pre_image": "required"},
    {"route": ("field", "region"), "pre_image": "required"},
    {"has_query": True},
    {"full_document": "off", "has_query": False, "payload": "event"},
    {"route": ("partition:4", "org"), "operations": ("insert",)},
    {"operations": _OF_COPIES, "snapshot": "when_needed"},
)
"""Settings that belong together, which chance alone would rarely combine."""


def draw_top_level(rng):
    """Return settings for all collections, which differ from the defaults in about a quarter."""
    drawn = _draw(rng)
    names = [name for name in drawn if rng.random() < 0.25 and name != "included"]
    return Choices(**{name: drawn[name] for name in names})


def draw_section(rng, name, top_level, theme):
    """Return a section that overrides about half of the settings, and inherits the others."""
    drawn = _draw(rng)
    overrides = {key: value for key, value in drawn.items() if rng.random() < 0.5}
    if rng.random() < 0.6:
        overrides["pipeline"] = drawn["pipeline"]
    if "pipeline" in overrides and rng.random() < 0.7:  # the team repeats the top-level stages
        ideas = _compatible([*top_level.pipeline.ideas, *drawn["pipeline"].ideas])
        overrides["pipeline"] = replace(drawn["pipeline"], ideas=ideas)
    overrides["snapshot"] = drawn["snapshot"]  # an outbox wouldn't inherit it
    layout = rng.choice(["name", "glob", "under a glob"])
    return Section(name, overrides | theme, layout, top_level)


def _draw(rng):
    ideas = _compatible(rng.sample(sorted(IDEAS), rng.choice([0, 1, 1, 1, 2, 2])))
    changed = [IDEAS[name].sets for name in ideas if IDEAS[name].sets in {"zone", "org", "region"}]

    def field():
        return rng.choice(["region", "org", *changed, *changed])

    drawn = {
        "pipeline": Pipeline(ideas, has_pre_image=rng.random() < 0.25),
        "has_query": rng.random() < 0.4,
        "full_document": rng.choice(["updateLookup", "required", "whenAvailable", "off"]),
        "pre_image": rng.choice(["off", "whenAvailable", "required"]),
        "operations": rng.choice(
            [
                _OF_COPIES,
                (*_OF_COPIES, "createIndexes"),
                ("insert", "update", "replace"),
                ("insert", "delete"),
                ("insert",),
            ]
        ),
        "route": rng.choice([None, ("field", field()), ("field", field()), ("tenant", field())]),
        "header": rng.choice([None, field()]),
        "excluded": rng.choice([(), ("ssn",), ("auth",), ("ssn", "email")]),
        "redacted": rng.choice([(), ("name",), ("card",)]),
        "included": rng.choice([(), (), _ALLOW_LIST]),
        "watched": rng.choice([(), ("name", "email"), ("card", "bin"), ("name", field())]),
        "ignored": rng.choice([(), ("seen",)]),
        "payload": rng.choice(["event", "debezium", "document"]),
        "snapshot": rng.choice(["initial", "when_needed"]),
    }
    assert drawn.keys() == {it.name for it in fields(Choices)} - {"has_bucket"}
    return drawn


def _compatible(ideas):
    kept = []
    for idea in ideas:
        if idea not in kept and not any({idea, other} in RIVALS for other in kept):
            kept.append(idea)
    return tuple(kept)
