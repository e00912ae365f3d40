"""Short runs of the model that together need every rule, recorded for the other clients."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from generate.worker_model.core import Core, Json, Settings
from generate.worker_model.replica import Attempt
from generate.worker_model.scripts import SCRIPTS, ScriptedReplica
from generate.worker_model.world import World

_CONCURRENT: Final = Settings(window=8, concurrency=4)
_BATCHES: Final = Settings(window=12, concurrency=2, batch_size=4)


def records() -> Iterator[Json]:
    """Play all scenarios, and yield the steps of each replica that had something to decide."""
    for name, cores, settings in _runs():
        for number, core in enumerate(cores):
            if any(it[1] in {"receive", "examine", "compare_streams"} for it in core.steps):
                steps = [*_without_repeats(core.steps)]
                yield {"name": f"{name}, replica {number}", **settings._asdict(), "steps": steps}


def _runs() -> Iterator[tuple[str, Sequence[Core], Settings]]:
    for scenario, settings, replicas in _SCENARIOS:
        scenario(world := World(settings, replicas))
        world.finish()
        name = scenario.__name__.strip("_").replace("_", " ")
        yield name, [it.core for it in world.replicas], settings
    for script in SCRIPTS:
        script(replica := ScriptedReplica())
        yield script.__name__.strip("_").replace("_", " "), [replica.core], replica.settings


def _without_repeats(steps: Sequence[tuple[Any, ...]]) -> Iterator[tuple[Any, ...]]:
    """Keep a question only if it gets a new answer, because the model asks at each tick."""
    latest: dict[str, object] = {}
    for step in steps:
        _, name, _, answer, after = step
        is_question = name in {"acknowledge", "reclaim"} or (name == "start" and not answer[0])
        if not is_question or latest.get(name) != (answer, after):
            yield step
        latest[name] = answer, after


def _outage(world: World) -> None:
    world.publish("a")
    world.finish()
    world.publish("abcdefghijaa")
    world.fail_if(lambda it: it.began_at_s < 7)


def _short_outage_before_a_backlog(world: World) -> None:
    world.publish(range(50))
    world.fail_if(lambda it: it.began_at_s < 1 or (it.seqs == [7] and it.number == 2))


def _bad_changes_before_a_good_one(world: World) -> None:
    def handler(attempt: Attempt) -> None:
        if attempt.seqs[0] <= 5 and attempt.number <= 6:
            attempt.takes_s, attempt.outcome = 0.25, "failed"

    world.handler = handler
    world.publish("abcde")
    world.run(3)
    world.publish(["f", "a", "", "g"])


def _failure_and_then_a_bad_change(world: World) -> None:
    world.publish("abcdefgh")
    world.fail_if(lambda it: it.began_at_s < 1 or 7 in it.seqs)


def _rate_limit(world: World) -> None:
    def is_refused(attempt: Attempt) -> bool:
        return sum(int(it.began_at_s) == int(attempt.began_at_s) for it in world.attempts) > 1

    world.fail_if(is_refused)
    for number in range(24):
        world.publish([number])
        world.run(0.25)


def _rate_limit_errors(world: World) -> None:
    """Pauses without a time grow until a success, and a shorter time cuts no pause short."""
    times_s = [0] * 9 + [None, 0, 0, None, 1e-6, 2.5, 0.25, None, None, 12]

    def handler(attempt: Attempt) -> None:
        if times_s and (wait_s := times_s.pop(0)) is not None:
            attempt.outcome, attempt.retry_after_s = "rate limited", wait_s

    world.handler = handler
    world.publish("abcdefghijklmnopqrstuvwxa")


def _permanent_errors_beside_an_outage(world: World) -> None:
    def handler(attempt: Attempt) -> None:
        if 0.1 < attempt.began_at_s < 2:
            attempt.outcome = "failed"
        elif {2, 3, 9, 15} & {*attempt.seqs}:
            attempt.outcome = "permanent"

    world.handler = handler
    world.publish("abcdefgbijklmno")


def _tenant_that_times_out(world: World) -> None:
    def handler(attempt: Attempt) -> None:
        if attempt.seqs[0] % 3 == 0:
            attempt.takes_s, attempt.outcome = 2, "failed"

    world.handler = handler
    for number in range(20):
        world.publish([number])
        world.run(0.25)


def _broken_replica(world: World) -> None:
    world.run(0.5)
    world.publish("abc")
    world.fail_if(lambda it: it.replica is world.attempts[0].replica)


def _replica_that_breaks(world: World) -> None:
    world.publish("a")
    world.finish()
    _broken_replica(world)


def _rolling_deploy(world: World) -> None:
    world.publish("aaba")
    world.fail_if(lambda it: 1 in it.seqs)
    for _ in range(2):
        world.run(4)
        world.owner.is_stopping = True


def _change_that_kills(world: World) -> None:
    def handler(attempt: Attempt) -> None:
        attempt.outcome = "kills" if 2 in attempt.seqs else "handled"

    world.handler = handler
    world.publish("abcd")


def _slow_call_at_a_leader_change(world: World) -> None:
    def handler(attempt: Attempt) -> None:
        attempt.takes_s = 14 if attempt.seqs == [1] else 0.0625

    world.handler = handler
    world.publish("aa")
    world.run(7.5)
    world.consumer.change_leader()
    world.owner.disconnect(0.5)
    world.publish("bcb")


def _changing_order_keys(world: World) -> None:
    world.publish(["a/X", "b/X", "b/Y", "c/Y", "d/Z", "a", "e/Z", "f/Z", "f/W", "g/W", "h"])
    world.fail_if(lambda it: it.began_at_s < 4)


def _snapshots_behind_a_bad_change(world: World) -> None:
    """Supersede the first end, and fail once at each boundary of the second snapshot."""
    world.publish(["a", "b", "a", "<", "a", "b", ">", "c", "<", "b", ">", "d", "", "e"])
    world.fail_if(
        lambda it: it.began_at_s < 6 if 1 in it.seqs else it.seqs in ([9], [11]) and it.number == 1
    )


def _slow_calls_around_a_snapshots_end(world: World) -> None:
    """Pass the second end, which then waits for a slow call, and holds up another one's retry."""

    def handler(attempt: Attempt) -> None:
        attempt.takes_s = 2 if {2, 5, 6} & {*attempt.seqs} else 0.0625
        if attempt.seqs in ([4], [7]) and attempt.number == 1:
            attempt.outcome = "failed"

    world.handler = handler
    world.publish("a>bc>de")
    world.run(4)
    world.publish("f")


def _restart_during_a_slow_call(world: World) -> None:
    """Kill the first command. One replica is frozen, and only finds the new consumer."""

    def handler(attempt: Attempt) -> None:
        attempt.takes_s = 9 if attempt.seqs == [2] and attempt.began_at_s > 20 else 0.0625

    world.handler = handler
    world.publish("a")
    world.restart(1)
    world.run(7)
    world.command = None
    world.run(21)
    world.publish("bbc")
    world.run(1)
    standby = next(it for it in world.replicas if it.is_alive and it is not world.owner)
    standby.frozen_until_s = world.now_s + 20
    world.restart(2)
    world.run(21)
    world.publish("def")


def _stream_that_is_lost_twice(world: World) -> None:
    """Restore a consumer that differs from the lost one only in `mnc.restored`."""
    for _ in range(2):
        world.publish("ab")
        world.run(1)
        world.lose_stream()
        world.run(1)
    world.publish("cd")


def _random_faults(world: World) -> None:
    world.run_with_faults(25)


_SCENARIOS: Final[Sequence[tuple[Callable[[World], None], Settings, int]]] = (
    (_outage, _CONCURRENT._replace(max_attempts=3), 1),
    (_outage, _BATCHES, 2),
    (_short_outage_before_a_backlog, _CONCURRENT._replace(window=16), 1),
    (_bad_changes_before_a_good_one, _CONCURRENT._replace(retry_delay_s=0.125), 1),
    (_failure_and_then_a_bad_change, _BATCHES._replace(concurrency=1, max_attempts=2), 1),
    (_rate_limit, _BATCHES, 1),
    (_rate_limit_errors, Settings(max_attempts=1, ack_wait_s=10, retry_delay_s=0.125), 1),
    (_rate_limit_errors, _CONCURRENT._replace(max_attempts=1), 1),
    (_permanent_errors_beside_an_outage, _BATCHES._replace(batch_size=5, batch_wait_s=4), 1),
    (_permanent_errors_beside_an_outage, _CONCURRENT, 1),
    (_tenant_that_times_out, _CONCURRENT._replace(max_attempts=3), 1),
    (_broken_replica, Settings(max_attempts=1), 2),
    (_broken_replica, _CONCURRENT._replace(max_attempts=1), 2),
    (_replica_that_breaks, _BATCHES._replace(concurrency=1, retry_delay_s=0.25), 2),
    (_rolling_deploy, _CONCURRENT._replace(max_attempts=5), 1),
    (_change_that_kills, Settings(max_attempts=2, ack_wait_s=5), 1),
    (_change_that_kills, _BATCHES._replace(max_attempts=3, ack_wait_s=5), 1),
    (_slow_call_at_a_leader_change, _CONCURRENT, 2),
    (_changing_order_keys, _CONCURRENT, 1),
    (_changing_order_keys, _BATCHES, 1),
    (_snapshots_behind_a_bad_change, _CONCURRENT._replace(window=12), 1),
    (_snapshots_behind_a_bad_change, _BATCHES, 1),
    (_snapshots_behind_a_bad_change, _BATCHES._replace(concurrency=1), 1),
    (_slow_calls_around_a_snapshots_end, _CONCURRENT, 1),
    (_restart_during_a_slow_call, _CONCURRENT, 2),
    (_stream_that_is_lost_twice, _CONCURRENT, 1),
    (_random_faults, _BATCHES._replace(ack_wait_s=10), 2),
)
