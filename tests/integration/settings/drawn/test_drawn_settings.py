"""Every combination of settings that mnc accepts gives a right copy.

A seed draws the top level of a TOML file, and a section for each of many collections. `ideas` and
`choices` say what those settings mean, `refusals` which of them are errors, and `oracle` what the
stream, the buckets and the tables must have after the `application` has written.
"""

import json
import re
from collections import defaultdict
from dataclasses import replace
from random import Random

import pytest
from tests.integration.settings.drawn.application import Application
from tests.integration.settings.drawn.choices import THEMES, draw_section, draw_top_level
from tests.integration.settings.drawn.oracle import Oracle, key_in
from tests.integration.settings.drawn.refusals import (
    OTHER_PRE_IMAGE,
    contradictions,
    reasons_against,
)
from tests.support.jetstream import read_messages
from tests.support.sinks import TIMEOUT_S, World, postgres, start_process
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.config import load_safe_settings
from mnc.config.filter_mistakes import setting_mistakes
from mnc.errors import ConfigError

__all__ = ["postgres", "start_process"]

_SECTIONS = 32
_ATTEMPTS = 12
"""For each section. Some top levels rule out a theme."""


class Draw:
    """The sections that mnc accepts of a seed's draw. Each refusal must have a stated reason."""

    def __init__(self, seed, folder):
        self.rng = Random(seed)
        self._path = folder / "mnc.toml"
        self.top_level = draw_top_level(self.rng)
        while contradictions(self.top_level):
            self.top_level = draw_top_level(self.rng)
        drawn = (self._section(number) for number in range(_SECTIONS))
        self.sections = [section for section in drawn if section]

    def write(self, sections):
        """Write the file for some sections, and return the variables that go with it."""
        self._path.write_text(self.top_level.as_toml() + "".join(it.as_toml() for it in sections))
        watched = ",".join(section.entry for section in sections)
        return {"MNC_CONFIG": str(self._path), "MONGO_WATCH_COLLECTIONS": watched}

    def _section(self, number):
        theme = THEMES[number % len(THEMES)]
        for _ in range(_ATTEMPTS):
            section = draw_section(self.rng, f"c{number:02}", self.top_level, theme)
            error = self._refusal(section)
            if error and reasons_against(section) == {OTHER_PRE_IMAGE}:
                section = _corrected(section, error)
                error = self._refusal(section)
            if not error:
                return section
        return None

    def _refusal(self, section):
        """Return the error for a section, or None. Also check what is reported about it."""
        variables = self.write([section]) | {"MONGO_URI": "mongodb://127.0.0.1/shop"}
        text = self._path.read_text()
        reasons = reasons_against(section)
        try:
            settings = load_safe_settings(variables)
        except ConfigError as error:
            refusal = str(error)
        else:
            assert not reasons, f"accepted despite {reasons}:\n{text}"
            reported = " ".join(setting_mistakes(settings))
            expected = _mistakes(section.choices) | _mistakes(self.top_level)
            assert {it for it in expected if it in reported} == expected, f"{reported}\n{text}"
            assert bool(reported) == bool(expected), f"{reported}\n{text}"
            return None
        assert any(it in refusal for it in reasons), f"no stated reason for {refusal}:\n{text}"
        return refusal


def _corrected(section, error):
    """Follow the remedy of an error that prints a pipeline."""
    printed = re.search(r"change the pipeline to (\[.*\]); allowed", error)[1]
    pipeline = replace(section.choices.pipeline, correction=printed)
    return replace(section, overrides=section.overrides | {"pipeline": pipeline})


def _mistakes(own):
    """Return a part of each report that the manual announces for these settings."""
    ideas = own.pipeline.ideas
    mistakes = {
        "so consumers keep a document": "matches" in ideas and "delete" in own.published,
        "have no updatedFields": (
            "merges" in ideas and "update" in own.published and own.payload != "document"
        ),
        "removed instead of masked": own.included and not {*own.redacted} <= {*own.included},
    }
    return {mistake for mistake, applies in mistakes.items() if applies}


@pytest.mark.parametrize("seed", [*range(4), *variants(*range(4, 100))])
def test_drawn_settings_are_refused_or_reported_exactly_for_the_stated_reasons(seed, tmp_path):
    """A rule that refuses right settings is a fault too."""
    assert Draw(seed, tmp_path).sections


@pytest.mark.parametrize("seed", [0, *variants(*range(1, 20))])
def test_drawn_settings_give_right_copies_and_leak_nothing(
    seed, tmp_path, deploy, postgres, start_process
):
    """That holds for readers of the stream and of a tenant's subjects, for buckets and for tables.

    A backup under a glob has the top-level settings, and must keep its original's secrets.
    """
    draw = Draw(seed, tmp_path)
    deployment = deploy(collections=(), make_stream=False, **draw.write(draw.sections))
    applications = {}
    oracles = {}
    choices = {}
    for section in draw.sections:
        pairs = {section.name: (section.choices, draw.top_level)}
        if section.backup:
            pairs[section.backup] = (draw.top_level, section.choices)
        for name, (own, other) in pairs.items():
            images = {"changeStreamPreAndPostImages": {"enabled": True}}
            application = Application(deployment.db.create_collection(name, **images), draw.rng)
            application.write(inserts=12, changes=0)
            applications[name] = application
            choices[name] = (own, other)

    connector = deployment.start()
    wait_until(
        lambda: len(connector.log("snapshot.completed")) == len(applications),
        timeout_s=TIMEOUT_S,
        what="the snapshots",
    )
    for _ in range(2):  # the first round is looked up before the second deletes its documents
        for application in applications.values():
            application.write(inserts=8, changes=35)
        waited = deployment.run("wait", "--stream-only", "--timeout", "120", timeout_s=150)
        assert waited.returncode == 0, waited.stderr

    for name, (own, other) in choices.items():
        oracles[name] = Oracle(own, applications[name], also_hidden_by=other)
    messages = defaultdict(list)
    for message in read_messages(deployment.nats_url, deployment.stream):
        if message.subject.startswith(f"{deployment.stream}."):
            messages[message.subject.split(".")[1]].append(message)
    faults = {name: [*oracle.faults_of_stream(messages[name])] for name, oracle in oracles.items()}
    assert not any(faults.values()), _described(faults, choices)

    buckets = [name for name, (own, _) in choices.items() if own.has_bucket]
    _wait_until_right(buckets, lambda name: _bucket(deployment, name), oracles, choices)

    world = World(deployment, postgres, start_process, "UTF8")
    tables = [name for name, oracle in oracles.items() if oracle.has_whole_documents]
    world.sink(*tables)
    _wait_until_right(tables, lambda name: _table(world, name), oracles, choices)


def _bucket(deployment, name):
    messages = read_messages(deployment.nats_url, f"KV_{name}")
    values = [json.loads(it.payload) for it in messages if "KV-Operation" not in it.headers]
    return {document["_id"]: document for document in values}


def _table(world, name):
    rows = world.query(f"select id, document from {name}")  # noqa: S608
    return {key_in(key): document for key, document in rows or ()}


def _wait_until_right(names, read_copy, oracles, choices):
    faults = dict.fromkeys(names, ("not read yet",))

    def are_right():
        for name in names:
            if faults[name]:
                faults[name] = [*oracles[name].faults_of_copy(read_copy(name))]
        return not any(faults.values())

    try:
        wait_until(are_right, timeout_s=TIMEOUT_S, what="right copies")
    except AssertionError as error:
        error.add_note(_described(faults, choices))
        raise


def _described(faults, choices):
    return "\n".join(
        f"{name}, with {len(found)} faults such as: {found[0]}\n{choices[name][0].as_toml()}"
        for name, found in faults.items()
        if found
    )
