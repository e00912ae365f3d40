"""The state and the problems of a worker, which decide who gets paged."""

from bisect import bisect
from collections import defaultdict
from itertools import groupby

import pytest
from tests.unit.workers.listings import DAY_S, glance, reported, watch

from mnc.commands.cli.status_lines import diagnosis_section
from mnc.telemetry.stream_metrics import StreamMetrics

_SERIAL = {"window": 1, "pin": "", "held": 1}
_IDLE = {"pulls": 0, "floor": 1, "waiting": 5}
_LIMIT = {"held": 1, "report": "limit=300"}
_LONG_CALL = _SERIAL | _LIMIT | {"pulls": 0}

_STANDSTILLS = {
    "nothing waits": (900, [{}], "caught up"),
    "a stopped worker has no backlog": (900, [{"pulls": 0}], "not running"),
    "a deploy": (50, [_IDLE], "not running"),
    "a stopped worker": (70, [_IDLE], "not running, stopped"),
    "retention is near": (7 * DAY_S, [_IDLE], "not running, stopped, behind"),
    "a nightly consumer": (3 * DAY_S, [_IDLE | {"is_plain": True}], "not running"),
    "an abandoned consumer": (5 * DAY_S, [_IDLE | {"is_plain": True}], "not running, stopped"),
    "a change is held briefly": (50, [{"held": 1}], "working"),
    "a change is held for a minute": (70, [{"held": 1}], "stuck, stuck"),
    "a change is held within ack_wait": (500, [{"held": 1, "ack_wait_s": 600}], "working"),
    "a serial handler hangs": (90, [_SERIAL | {"pulls": 0}], "not running, stopped"),
    "one partition hangs": (90, [{}, _SERIAL | {"pulls": 0}], "stuck, stuck"),
    "a batch is filling": (350, [_LIMIT], "working"),
    "a batch is overdue": (370, [_LIMIT], "stuck, stuck"),
    "a worker with a time limit is killed": (90, [_LIMIT | {"pulls": 0}], "not running, stopped"),
    "a serial call is within its timeout": (290, [_LONG_CALL], "working"),
    "a partition's call is within its timeout": (290, [{}, _LONG_CALL], "working"),
    "a failure needs no patience": (
        70,
        [_LIMIT | reported("limit=300 1=E", at_s=60)],
        "stuck, stuck",
    ),
    "a serial handler is known to hang": (
        90,
        [_LONG_CALL | reported("slow=1", at_s=60, pin="")],
        "stuck, stuck",
    ),
}


def _verdict(worker):
    codes = [it.kind.code.removeprefix("consumer_") for it in worker.problems()]
    return ", ".join([worker.state, *codes])


@pytest.mark.parametrize(("at_s", "partitions", "verdict"), _STANDSTILLS.values(), ids=_STANDSTILLS)
def test_the_service_and_the_command_agree_on_a_worker_that_stands_still(at_s, partitions, verdict):
    """The service has watched all along, whereas `mnc workers` looks twice."""
    *_, watched = watch([0, 10, 20, at_s], *(lambda _, it=it: it for it in partitions))
    assert (_verdict(watched), _verdict(glance(at_s, *partitions))) == (verdict, verdict)


def test_the_command_times_a_long_call_from_the_previous_one_if_the_backlog_is_old():
    assert glance(9000, _LIMIT | {"floor": 1, "acknowledged_s": 8800}).state == "working"


def _flow(written, handled, **facts):
    """Return a partition, given how many changes were written and handled until each second."""

    def facts_at(at_s):
        floor = min(handled(at_s), written(at_s))
        stored_s = bisect(range(at_s), floor, key=written)
        return facts | {"floor": floor, "waiting": written(at_s) - floor, "stored_s": stored_s}

    return facts_at


_SLOW = ["working", "working, slow"]
_HOURS = {
    "it keeps up": (_flow(lambda s: 5 * s + 9, lambda s: 5 * s), ["working"]),
    "it is too slow": (_flow(lambda s: 5 * s + 9, lambda s: s), _SLOW),
    "it stays far behind": (_flow(lambda s: s + 900, lambda s: s), _SLOW),
    "it is too slow for bursts": (_flow(lambda s: 900 * (s // 300 + 1), lambda s: s), _SLOW),
    "only the first of its brief spurts counts": (
        _flow(lambda s: s + 9, lambda s: s // 50 * 20),
        _SLOW * 2,
    ),
    "it drains a bulk insert": (
        _flow(lambda s: s + 9 + 9000 * (s > 99), lambda s: 2 * s if s > 99 else s),
        ["working"],
    ),
    "it catches up in steps": (_flow(lambda s: s + 9000, lambda s: s // 40 * 80), ["working"]),
    "it gets more concurrency": (
        _flow(lambda s: 5 * s + 9, lambda s: max(s, 6 * s - 4500)),
        [*_SLOW, "working"],
    ),
    "it writes a batch every five minutes": (
        _flow(lambda s: s + 9, lambda s: s // 300 * 300, report="limit=300"),
        ["working"],
    ),
    "a plain consumer is slow": (
        _flow(lambda s: 5 * s + 9, lambda s: s, is_plain=True),
        ["working"],
    ),
}


@pytest.mark.parametrize(("partition", "verdicts"), _HOURS.values(), ids=_HOURS)
def test_a_worker_is_slow_without_interruption_until_it_catches_up(partition, verdicts):
    """Each interruption would restart the 15 minutes of the alert."""
    found = map(_verdict, watch(range(0, 3600, 10), partition))
    assert [verdict for verdict, _ in groupby(found)] == verdicts


@pytest.mark.parametrize(
    ("words", "says", "advises_skip"),
    [
        ("", "the cause is unknown", False),
        ("1=KeyError idle=0", "1 change fails with KeyError, while others succeed", True),
        ("1=KeyError unsure=1", "no other call has succeeded lately", True),
        ("1=A 2=B more=3", "5 changes fail with A, B", True),
        ("1=A all_fail=1", "1 change fails with A, and all calls fail", False),
        ("1=A w2=A idle=0", "2 changes fail with A, while others succeed", True),
        ("1=A idle=1", "no other call has succeeded lately", True),
        ("1=ConnectionError idle=0", "while others succeed", False),
        ("2=A idle=0 slow=1 batch=1", "succeed; the call for sequence 1 hasn't returned", True),
        ("1=A unsure=1 on_give_up=OSError", "on_give_up fails with OSError", False),
        ("1=A idle=1 barrier=snapshotEnd", "all changes after the next snapshotEnd wait", True),
        ("slow=1 batch=2", "a batch of 2 changes hasn't returned", False),
    ],
)
def test_the_remedy_for_a_stuck_worker_follows_its_report(words, says, advises_skip):
    worker = glance(90, {"held": 2} | reported(words, at_s=80))
    (problem,) = worker.problems()
    assert says in problem.message
    assert says in worker.diagnosis
    assert ("skip" in problem.remedy) == advises_skip
    assert "log" in problem.remedy.partition("skip")[0]


_FULL = {"held": 5, "window": 5, "waiting": 9, "delivered_s": 85}
_WAITS = {
    "failures fill the window": ("1=A idle=1", _FULL, "the window is full"),
    "a backlog flows past a failure": ("1=A idle=0", _FULL, ""),
    "nothing else is waiting": ("1=A idle=1", _FULL | {"waiting": 0}, ""),
    "large changes fill it": ("1=A idle=1", {"held": 5, "waiting": 9}, "the window is full"),
    "a serial call hangs": ("slow=1", _SERIAL | {"waiting": 9}, "they are handled one at a time"),
}


@pytest.mark.parametrize(("words", "facts", "reason"), _WAITS.values(), ids=_WAITS)
def test_the_diagnosis_says_when_everything_waits(words, facts, reason):
    diagnosis = glance(90, facts | reported(words, at_s=80)).diagnosis
    assert diagnosis.partition("all later changes wait, because ")[2] == reason


def test_a_paused_consumer_needs_no_more_concurrency():
    *_, worker = watch(range(0, 300, 10), lambda s: {"waiting": s + 1, "is_paused": True})
    (problem,) = worker.problems()
    assert "pause" in worker.diagnosis
    assert "nats consumer resume cs mailer" in problem.remedy


def test_the_failing_changes_are_still_counted_during_a_handover():
    worker = glance(90, {"held": 2} | reported("1=A 2=A more=5", at_s=80, pin="former"))
    assert worker.status()["failing_changes"] == 7


@pytest.mark.parametrize(
    ("words", "values"), [("", [None, None, 0]), ("given_up=7 1=A 2=A all_fail=1", [2, 1, 7])]
)
def test_the_metrics_and_the_status_show_a_report_and_invent_none(words, values):
    """A stuck worker with an older client must not appear to have zero failing changes."""
    worker, metrics = glance(90, {"held": 2} | reported(words, at_s=80)), StreamMetrics()
    usage = defaultdict(int, stream="cs", workers=[worker.status()])
    metrics.read = lambda: [usage]
    found = {it.name: it.value for gauge in metrics.collect() for it in gauge.samples}
    names = "failing_changes", "outage_suspected", "given_up_changes"
    assert [found.get(f"mnc_worker_{it}") for it in names] == values
    assert diagnosis_section({"streams": [usage]}).rows == [("cs", "mailer", worker.diagnosis)]


_REMOVALS = {
    "unread events are purged": ({"waiting": 5}, {"first_seq": 6}, True),
    "a held event is purged": ({"held": 1}, {"floor": 1, "first_seq": 2}, True),
    "a purge overtakes the worker": ({"waiting": 5}, {"floor": 1, "first_seq": 6}, True),
    "handled events are purged": ({"waiting": 5}, {"floor": 5, "first_seq": 6}, False),
    "a held event is handled": ({"held": 1}, {"floor": 1}, False),
}


@pytest.mark.parametrize(("before", "after", "is_lost"), _REMOVALS.values(), ids=_REMOVALS)
def test_only_an_event_that_was_removed_unacknowledged_is_a_loss(before, after, is_lost):
    *_, worker = watch([0, 10, 20, 30], lambda at_s: after if at_s == 30 else before)
    assert worker.partitions[0].has_lost == is_lost
