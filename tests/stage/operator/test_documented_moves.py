"""Settings that change as the manual prescribes, one per restart, lose no change.

The random sequences of `test_operator` accept a loss that a warning announces. These tests don't.
After a drop, they wait until the collection's marker has expired.
"""

import random
from dataclasses import replace
from itertools import count

import pytest
from tests.stage.operator.player import run
from tests.stage.operator.steps import (
    HOMES,
    SELECTIONS,
    WATCHED,
    Drop,
    Expire,
    Pause,
    Resume,
    Sleep,
    Start,
    Stop,
    Write,
)
from tests.support.soak import seeds

_GLOBS = Start(snapshots=False, selection="globs")
_SECTION = replace(_GLOBS, section="users")

_SETTINGS = {
    "stream": ("cs", "payments"),
    "section": ("", "users"),
    "home": HOMES,
    "selection": tuple(SELECTIONS),
    "cluster": ("cs", "renamed"),
}

_UNTIL_RETIRED = Sleep(45)
"""Long enough for mnc to stop tracking a dropped collection, and for its marker to expire."""


class _Scenario:
    """Builds a sequence in which each write inserts a new document."""

    def __init__(self, start):
        self.start, self.steps = start, [start, Sleep(4)]
        self._ids = count(100)

    def write(self, name):
        self.steps += [Write(name, next(self._ids)), Sleep(4)]

    def pause(self, name):
        """Pause a collection, and leave an insert waiting."""
        self.write(name)
        self.steps += [Pause(name), Sleep(5)]
        self.write(name)
        self.steps += [Sleep(11)]  # until discovery has saved a position after the insert

    def resume(self, name):
        self.write(name)
        self.steps += [Resume(name), Sleep(4)]

    def drop(self, name):
        self.resume(name)
        self.steps += [Drop(name), _UNTIL_RETIRED]

    def restart(self, start, *, writing=()):
        """Restart with other settings, and write to some collections while mnc is down."""
        self.steps += [Stop(), Sleep(2)]
        for name in writing:
            self.write(name)
        self.steps += [start, _UNTIL_RETIRED]
        self.start = start

    def assert_nothing_is_lost(self):
        outcome = run(self.steps)
        published = {
            Write(name, int(it.document))
            for (_, name), messages in outcome.messages.items()
            for it in messages
            if it.operation == "insert"
        }
        assert not outcome.broken
        assert {it for it in self.steps if isinstance(it, Write)} <= published


@pytest.mark.parametrize(
    ("before", "after"),
    [(_GLOBS, _SECTION), (_SECTION, _GLOBS)],
    ids=["into a section", "out of a section"],
)
@pytest.mark.parametrize("dropped", WATCHED)
def test_a_collection_created_after_a_drop_takes_its_pending_changes_to_a_new_stream(
    before, after, dropped
):
    """A paused collection loses no insert when it switches streams, despite an earlier drop.

    `users` or another collection is dropped. `users` is then created, paused and written to. After
    a restart with another stream for `users`, mnc must not treat it as dropped.
    """
    scenario = _Scenario(before)
    scenario.drop(dropped)
    scenario.pause("users")
    scenario.restart(after)
    scenario.assert_nothing_is_lost()


def test_a_recreated_collection_ignores_its_checkpoint_from_before_the_drop():
    """A checkpoint left over from a previous stream causes no false warning of an oplog gap.

    The collection switches to another NATS stream, is dropped, and is recreated while mnc is down.
    The old checkpoint's position has left the oplog by then, but no change was skipped.
    """
    scenario = _Scenario(_GLOBS)
    scenario.write("users")
    scenario.restart(_SECTION)
    scenario.drop("users")
    scenario.steps.append(Expire(30))
    scenario.restart(_SECTION, writing=["users"])
    outcome = run(scenario.steps)
    assert not outcome.broken
    assert [it for it in outcome.logs if it["log_level"] in {"warning", "error"}] == []


@pytest.mark.parametrize("selection", ["names", "globs"])
@pytest.mark.parametrize("move", [{"stream": "payments"}, {"section": "users"}], ids=str)
def test_a_collection_stays_paused_if_the_cluster_is_renamed_and_its_stream_then_changes(
    selection, move
):
    """A pause survives a restart with a new RAFT_CLUSTER_NAME, and another with a new stream.

    Nothing is published during the pause, and no insert is missing after the collection is resumed.
    """
    scenario = _Scenario(replace(_GLOBS, selection=selection))
    scenario.pause("users")
    scenario.restart(replace(scenario.start, cluster="renamed"))
    scenario.restart(replace(scenario.start, **move))
    scenario.assert_nothing_is_lost()


@pytest.mark.parametrize("seed", seeds(4, soak=300))
def test_changing_one_setting_per_restart_loses_nothing_amid_random_pauses_and_drops(seed):
    rng = random.Random(seed)
    scenario = _Scenario(replace(_GLOBS, selection=rng.choice([*SELECTIONS])))
    for name in WATCHED:
        scenario.write(name)
    actions = [scenario.write, scenario.resume, *[scenario.pause, scenario.drop] * 2]
    for _ in range(rng.randrange(2, 6)):
        for action in rng.choices(actions, k=rng.randrange(4)):
            action(rng.choice(["users", *WATCHED]))
        setting = rng.choice([*_SETTINGS])
        others = [it for it in _SETTINGS[setting] if it != getattr(scenario.start, setting)]
        changed = replace(scenario.start, **{setting: rng.choice(others)})
        scenario.restart(changed, writing=rng.sample(WATCHED, rng.randrange(3)))
    scenario.assert_nothing_is_lost()
