"""What failures cost a worker, on a model of JetStream in virtual time."""

from collections import Counter

import pytest
from generate.worker_model.core import Settings
from generate.worker_model.world import World

_SERIAL, _CONCURRENT = Settings(), Settings(window=200, concurrency=16)
_BATCHES = [
    pytest.param(Settings(window=200, batch_size=50), id="batches"),
    pytest.param(Settings(window=400, concurrency=4, batch_size=50), id="concurrent batches"),
]
_WINDOWS = [pytest.param(_CONCURRENT, id="concurrency"), *_BATCHES]
_ALL = [pytest.param(_SERIAL, id="serial"), *_WINDOWS]
_FIRST = 5
"""The first message after those with which `_working` has proved its replicas."""


def _working(settings, replicas=1, **options):
    world = World(settings._replace(**options), replicas)
    for key in range(_FIRST - 1):
        world.run(4)
        if world.attempts and replicas > 1:
            world.owner.frozen_until_s = world.now_s + 4  # so that another replica gets the change
            world.run(3.5)
        world.publish([key])
        world.finish()
    world.run(1)
    return world


def _outage(world, seconds):
    """Return the number of failed calls and of given-up changes."""
    world.publish(range(600))
    world.fail_if(lambda _: True)
    world.run(seconds)
    world.fail_if(lambda _: False)
    return sum(it.outcome != "handled" for it in world.attempts), len(world.seqs("given up"))


def _attempts_alone(world):
    return Counter(it.seqs[0] for it in world.attempts if len(it.seqs) == 1)


@pytest.mark.parametrize("settings", _WINDOWS)
@pytest.mark.parametrize(
    ("seconds", "max_attempts", "replicas"),
    [(12, 3, 1), (30, 0, 3), pytest.param(70, 5, 1, marks=pytest.mark.slow)],
)
def test_an_outage_gives_up_no_more_than_a_serial_worker(settings, seconds, max_attempts, replicas):
    """Each change gets one call, and retries are paced. Afterwards, full speed takes seconds."""
    _, serial_lost = _outage(_working(_SERIAL, max_attempts=max_attempts), seconds)
    world = _working(settings, replicas, max_attempts=max_attempts)
    calls, lost = _outage(world, seconds)
    assert calls <= settings.window / settings.batch_size + seconds + 15 * replicas
    assert lost <= serial_lost + 1
    before = len(world.attempts)
    world.finish(within_s=seconds + 5)
    assert world.now_s - world.attempts[before].began_at_s < 5
    assert len(world.attempts) - before <= 600 / settings.batch_size + 10


@pytest.mark.parametrize("settings", _BATCHES)
@pytest.mark.parametrize("calls_per_s", [1, 2, 5])
def test_batches_use_most_of_a_rate_limit(settings, calls_per_s):
    """A refused batch has no bad change, so splitting it would waste the allowed calls."""
    world, calls = _working(settings, max_attempts=3), Counter()
    world.publish(range(6000))

    def is_refused(attempt):
        calls[second := int(attempt.began_at_s)] += 1
        return calls[second] > calls_per_s

    world.fail_if(is_refused)
    world.run(20)
    assert len(world.seqs("handled")) > 0.8 * 20 * calls_per_s * settings.batch_size
    assert not world.seqs("given up")


@pytest.mark.parametrize("settings", _ALL)
@pytest.mark.parametrize("max_attempts", [1, 3])
def test_each_invalid_document_of_a_run_gets_exactly_max_attempts(settings, max_attempts):
    """The replicas count together, and wait for little more than the backoff."""
    world = _working(settings, replicas=2, max_attempts=max_attempts)
    invalid = range(_FIRST, _FIRST + 20)
    world.publish(range(21))
    world.fail_if(lambda it: it.seqs[0] in invalid)
    world.finish(within_s=20 * 2 ** (max_attempts - 1) + 20)
    assert sorted(world.seqs("given up")) == [*invalid]
    assert {_attempts_alone(world)[it] for it in invalid} == {max_attempts}


@pytest.mark.parametrize("settings", [_CONCURRENT, _BATCHES[1]])
@pytest.mark.parametrize("quiet_s", [0, 100])
def test_bad_documents_do_not_hold_up_the_others(settings, quiet_s):
    """Thirty changes fail for ever, which looks like an outage until another one succeeds."""
    world = _working(settings)
    world.fail_if(lambda it: it.seqs[0] < _FIRST + 30)
    world.publish(range(30))
    world.run(quiet_s)
    world.publish(range(100, 200))
    world.run(6)
    assert len(world.seqs("handled")) == _FIRST - 1 + 100


@pytest.mark.parametrize("settings", _ALL)
@pytest.mark.parametrize("max_attempts", [0, 1, 3])
def test_a_replica_that_has_never_worked_leaves_the_changes_to_another(settings, max_attempts):
    """One replica has a wrong password, which must cost no change."""
    world = World(settings._replace(max_attempts=max_attempts), replicas=2)
    world.run(0.5)
    world.publish(range(40))
    world.fail_if(lambda it: it.replica is world.attempts[0].replica)
    world.finish(within_s=20)
    assert not world.seqs("given up")


@pytest.mark.parametrize("settings", _ALL)
def test_a_replica_that_breaks_later_leaves_the_changes_to_another(settings):
    """An earlier success is no proof for ever: the replica's password may have expired."""
    world = _working(settings, replicas=2)
    broken = world.owner
    world.publish(range(40))
    world.fail_if(lambda it: it.replica is broken)
    assert world.finish() < (15 if settings.concurrency > 1 else 80)  # or after six attempts


@pytest.mark.parametrize("settings", _WINDOWS)
def test_a_rolling_deploy_neither_uses_attempts_nor_isolates_changes(settings):
    """Each handover delivers the whole window again, just as a crash does."""

    def handler(attempt):
        attempt.takes_s = 5

    world = World(settings._replace(max_attempts=3))
    world.publish(range(2000))
    world.handler = handler
    world.run(1)
    for _ in range(4):
        (stopping := world.owner).is_stopping = True
        while world.owner is stopping:
            world.run(1)
    assert {it.number for it in world.attempts} == {1}
    assert sum(len(it.seqs) for it in world.owner.running.values()) == (
        settings.concurrency * settings.batch_size
    )


@pytest.mark.parametrize("settings", _ALL)
def test_only_the_change_that_kills_the_process_is_given_up(settings):
    """Its neighbours in the window have been through the same crashes."""

    def handler(attempt):
        attempt.outcome = "kills" if 5 in attempt.seqs else "handled"

    world = World(settings._replace(max_attempts=3))
    world.publish(range(12))
    world.handler = handler
    world.finish()
    assert (world.seqs("given up"), world.seqs("kills").count(5)) == ([5], 3)


@pytest.mark.parametrize("settings", _WINDOWS)
def test_a_few_invalid_documents_do_not_hand_the_work_to_a_broken_replica(settings):
    """The broken replica would find nobody waiting, and give up valid changes."""
    world = _working(settings, max_attempts=1)
    healthy, world.size, invalid = world.owner, 2, range(_FIRST, _FIRST + 5)
    world.fail_if(lambda it: it.replica is not healthy or it.seqs[0] in invalid)
    for keys in ("a", "bcde", *"fghijklm"):
        world.publish(keys)
        world.run(10 if keys == "a" else 1)
    assert world.seqs("given up") == [*invalid]
