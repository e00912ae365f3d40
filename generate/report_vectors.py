"""The notes that each client's replica must write for operators, with an `ack_wait` of 30 seconds.

A step is the name of a method of the Python client's `Report`, and its arguments. The step `note`
has the fields of a `View`, the time, and the expected note.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

_Step = Sequence[object]

_VIEW: Final[Mapping[str, object]] = {
    "partition": 0,
    "note": "",
    "server_time": "T",
    "deliveries": 9,
    "ack_floor_seq": 0,
    "unacknowledged": 2,
    "pin": "p",
    "own_delivery": 9,
    "own_pin": "p",
    "held": [*range(1, 11)],
    "slow": None,
    "barrier": "",
}
_STAMP: Final = "pin=p at=T deliveries=9"
_IDLE, _BUSY = f"idle=1 {_STAMP}", f"idle=0 {_STAMP}"
_ONE, _OLD = f"1=E unsure=1 {_IDLE}", "1=E unsure=1 idle=1 pin=p at=S deliveries=5"
_OVERTAKEN: Final = f"1=E {_BUSY}"
_LIMITED: Final = f"rate_limited=1 {_STAMP}"


def _succeed(at_s: int, seq: int = 99) -> _Step:
    return "succeed", [seq], at_s


def _fail(seq: int, at_s: int = 0, *, key: str = "", error: str = "E", partition: int = 0) -> _Step:
    return "fail", partition, seq, key or str(seq), error, at_s


def _note(at_s: int, expected: str, **view: object) -> _Step:
    return "note", [*{**_VIEW, **view}.values()], at_s, expected


_SCENARIOS: Final[Mapping[str, Sequence[_Step]]] = {
    "a brief failure leaves no note": [_fail(1), _note(14, ""), _succeed(14, 1), _note(20, "")],
    "a lasting failure is noted until the change succeeds": [
        *(_fail(1), _succeed(1), _fail(1, 7), _succeed(8), _note(15, _OVERTAKEN)),
        *(_succeed(16, 1), _note(20, "", note=_OVERTAKEN)),
    ],
    "an unchanged note is renewed after 30 seconds, and at a shutdown": [
        *(_fail(1), _note(15, _ONE), _note(44, _OLD, note=_OLD), _note(45, _ONE, note=_OLD)),
        *(("renew", 0), _note(46, _ONE, note=_OLD)),
    ],
    "an overwritten note is written again": [_fail(1), _note(15, _ONE), _note(20, _ONE)],
    "a change that awaits its first retry since a success still counts": [
        *(_fail(1), _succeed(19), _note(20, f"w1=E {_BUSY}"), _fail(1, 21), _note(25, _OVERTAKEN)),
    ],
    "a burst of failures between successes changes nothing": [
        *(_fail(1), _succeed(9), _fail(1, 9), _fail(2, 10), _fail(3, 10)),
        *(_note(15, _OVERTAKEN), _succeed(16), _note(20, _OVERTAKEN)),
    ],
    "overtaken changes are no outage": [
        *(_fail(10), _fail(2), _succeed(0), _fail(10), _fail(2)),
        _note(15, f"2=E 10=E {_IDLE}"),
        *(_fail(5, 15), _note(30, f"2=E 5=E 10=E unsure=5 {_IDLE}")),
    ],
    "after an outage, every change awaits its retry": [
        *(_fail(1), _succeed(0), _fail(1), _fail(2, 9), _fail(3, partition=1)),
        *(_note(15, f"1=E all_fail=1 {_IDLE}"), _succeed(20), _note(30, f"w1=E w2=E {_BUSY}")),
    ],
    "a failure right after a skip suggests an outage, unless the document is the same": [
        *(_fail(1), _fail(2, key="1"), _note(15, f"2=E unsure=2 {_IDLE}", ack_floor_seq=1)),
        *(_fail(3), _note(20, f"3=E all_fail=1 {_IDLE}", ack_floor_seq=2)),
    ],
    "a successor keeps the count": [
        _note(0, _OLD, note=_OLD, held=None),
        *(("inherit", 0, [1, 2, 3], f"1=A w2=B 4=C {_IDLE}"), _note(1, f"w1=A w2=B {_IDLE}")),
        *(("inherit", 0, [3], "1=A more=9"), _succeed(1), _fail(1, 2)),
        _note(5, f"w1=E w2=B w3=unknown {_BUSY}"),
    ],
    "a barrier is noted while it waits for a failing change of any partition": [
        *(_fail(1, partition=1), _note(5, "", barrier="drop")),
        _note(15, f"barrier=drop {_STAMP}", barrier="drop"),
    ],
    "a change that another replica has handled is forgotten": [
        *(_fail(1), _note(15, "", partition=1, held=[]), _note(15, _ONE, held=[1])),
        *(_note(20, "", held=[2]), _note(25, "")),
    ],
    "only the replica with the pin or the last delivery writes": [
        _fail(1),
        _note(15, _OLD, note=_OLD, own_delivery=5, own_pin="q"),
        _note(15, "", own_delivery=5, pin="", own_pin=""),
        _note(15, _ONE, own_delivery=5),
        _note(15, "1=E unsure=1 idle=1 pin= at=T deliveries=9", pin="", own_pin=""),
    ],
    "a change that ends the worker is noted at once": [
        *(_succeed(0), _fail(1), ("end_with", 1, ""), _note(0, f"1=E unsure=1 {_BUSY}")),
        *(("end_with", 1, "*F"), _note(0, f"1=E unsure=1 on_give_up=F {_BUSY}")),
    ],
    "given-up changes are added once": [
        *(_fail(1), ("give_up", 0, 1), _note(15, "", own_delivery=5, own_pin="")),
        _note(20, "given_up=8", note="given_up=7", own_delivery=5, own_pin="", unacknowledged=0),
        _note(90, "given_up=8", note="given_up=8"),
    ],
    "a permanent failure is no sign of an outage": [
        *(("fail_permanently", 0, 1, 0), ("give_up", 0, 1), _fail(2)),
        _note(15, f"given_up=1 2=E unsure=2 {_IDLE}"),
        *(("fail_permanently", 0, 3, 16), ("end_with", 3, "")),
        _note(16, f"2=E 3=PermanentError unsure=2 {_IDLE}"),
    ],
    "a long pause for a rate limit is noted at once, where the replica holds changes": [
        *(("limit_rate", 60, 0), _note(1, _LIMITED), _note(2, "", unacknowledged=0)),
        *(_note(3, "", held=None), _note(74, _LIMITED), _note(75, "", note=_LIMITED)),
    ],
    "short pauses are noted once they span 15 seconds, despite successes": [
        *(("limit_rate", 1, 0), _note(15, ""), ("limit_rate", 17, 16), _note(20, "")),
        *(_succeed(25), ("limit_rate", 31, 30), _succeed(31), _note(32, _LIMITED)),
    ],
    "a slow call names no failing change": [_note(40, f"slow=3 batch=21 {_STAMP}", slow=[3, 21])],
    "an error's type is one short word": [
        *(_fail(1, error="*a.B =é" + "c" * 50), _note(15, f"1=a.B{'c' * 37} unsure=1 {_IDLE}")),
        *(_fail(1, error=""), _note(20, f"1=Error unsure=1 {_IDLE}")),
    ],
    "the list is bounded": [
        *map(_fail, range(1, 53)),
        _note(
            15, "".join(f"{it}=E " for it in range(1, 51)) + f"more=2 all_fail=1 {_IDLE}", held=None
        ),
    ],
}


def records() -> Iterator[Mapping[str, object]]:
    """Yield the scenarios."""
    for name, steps in _SCENARIOS.items():
        yield {"name": name, "limit_s": 30, "steps": steps}
    steps = [_note(5, "limit=301"), _note(900, "limit=301", note="limit=301")]
    yield {"name": "a long time limit is noted once", "limit_s": 300.5, "steps": steps}
