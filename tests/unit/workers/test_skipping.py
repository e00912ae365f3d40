"""`mnc workers skip` drops no change without evidence, because the worker would never get it."""

import pytest
from tests.unit.workers.listings import glance, reported, stamp

from mnc.errors import NatsRefusedError
from mnc.workers.skipping import choose_changes, choose_of_documents

_WINDOW = {"floor": 10, "held": 10}
_SERIAL = {"floor": 10, "held": 1, "window": 1, "pin": "", "repeats": 5}
_UNTRIED = "none has been retried.*--sequence"
_UNKNOWN, _OUTAGE = "doesn't know.*log.*--sequence", "may be down.*--sequence for each: 11"


def _noted(words="17=E 15=E", *, at_s=890, **stamp):
    return _WINDOW | reported(words, at_s=at_s, **stamp)


_CASES = {
    "the replica names changes": ([_noted()], [15, 17]),
    "several partitions do": ([_noted("17=E"), _noted("12=E")], [12, 17]),
    "an outage may have begun since": ([_noted("15=E 17=E unsure=17")], [15]),
    "each replica fails once": ([_noted("11=E unsure=11"), _noted("12=E unsure=12")], _OUTAGE),
    "a window has no note": ([_WINDOW | {"repeats": 90}], _UNKNOWN),
    "a batch of one has outlasted deploys": ([_WINDOW | {"held": 1, "repeats": 9}], _UNKNOWN),
    "a batch hangs": ([_noted("slow=11 batch=10")], "any of the batch's.*timeout"),
    "a call is slow": ([_noted("slow=11 batch=1")], "sequence 11 hasn't returned"),
    "the worker is rate limited": ([_noted("rate_limited=1")], "rate limited.*no change fails"),
    "all calls fail": ([_noted("11=E all_fail=1"), _noted()], _OUTAGE),
    "Python can't connect": ([_noted("11=ConnectionRefusedError")], _OUTAGE),
    "Node can't connect": ([_noted("11=ECONNREFUSED")], _OUTAGE),
    "fetch loses its connection": ([_noted("11=UND_ERR_SOCKET")], _OUTAGE),
    "Node rejects a certificate": ([_noted("11=CERT_HAS_EXPIRED")], _OUTAGE),
    "Go can't connect": ([_noted("11=net.OpError")], _OUTAGE),
    "the command is repeated": ([_noted("10=E")], _UNKNOWN),
    "another replica has taken over": ([_noted(pin="q")], _UNTRIED),
    "an outage has just ended": ([_noted("w15=E w17=E idle=0")], _UNTRIED),
    "a call succeeded as the worker ended": ([_noted("w15=E idle=0") | {"pulls": 0}], [15]),
    "a running worker will retry it": ([_noted("w15=E idle=0")], _UNTRIED),
    "one has failed again since": ([_noted("w15=E 17=E idle=0")], [17]),
    "one was skipped": ([_noted() | {"notes": {"mnc.skip": f"{stamp(0)} 9 15"}}], [17]),
    "it was skipped before a restart": ([_noted() | {"notes": {"mnc.skip": "T 9 15"}}], [15, 17]),
    "the note wasn't renewed": ([_noted(at_s=800)], _UNKNOWN),
    "its writer was the last to run": ([_noted(at_s=9, deliveries=20) | {"pin": ""}], [15, 17]),
    "another has run since": ([_noted(pin="", deliveries=19) | {"pin": ""}], _UNTRIED),
    "an older mnc has copied the note": ([_noted() | {"created_s": 895}], _UNKNOWN),
    "the note is damaged": ([_WINDOW | {"report": "15=E at=x limit=\x1b deliveries=20"}], _UNKNOWN),
    "a serial replica names its change": ([_noted("11=E unsure=11", pin="") | _SERIAL], [11]),
    "a serial replica has excused it": ([_SERIAL | {"report": ""}], _UNKNOWN),
    "an older serial client keeps failing": ([_SERIAL], [11]),
    "it was only redeployed": ([_SERIAL | {"repeats": 1}], _UNKNOWN),
    "it has only just begun to fail": ([_SERIAL | {"stored_s": 890}], _UNKNOWN),
    "all its partitions fail": ([_SERIAL, _SERIAL], _UNKNOWN),
    "a plain consumer repeats one message": ([_SERIAL | {"is_plain": True}], [11]),
    "it repeats several": ([_WINDOW | {"is_plain": True, "repeats": 10}], _UNKNOWN),
}


@pytest.mark.parametrize(("partitions", "expected"), _CASES.values(), ids=_CASES)
def test_only_changes_that_are_known_to_fail_are_chosen(partitions, expected):
    worker = glance(900, *partitions)
    if isinstance(expected, str):
        with pytest.raises(NatsRefusedError, match=expected):
            choose_changes(worker, 11, takes_all=True)
    else:
        assert choose_changes(worker, 11, takes_all=True) == expected
        assert choose_changes(worker, 11) == expected[:1]


def test_a_named_change_is_never_replaced_by_the_failing_one():
    """A script that repeats `--sequence 10` must not skip the next change too."""
    worker = glance(900, _noted())
    assert choose_changes(worker, 15, named=[18, 12]) == [12, 18]
    for seq in (10, 21):
        with pytest.raises(NatsRefusedError, match=f"no unacknowledged change .* {seq}"):
            choose_changes(worker, 15, named=[seq])


def test_only_the_oldest_change_can_be_named_if_an_acknowledgement_covers_all_earlier_ones():
    worker = glance(900, _WINDOW | {"is_plain": True})
    worker.partitions[0].consumer = worker.consumers[0]._replace(ack_policy="all")
    assert choose_changes(worker, 11, named=[11]) == [11]
    with pytest.raises(NatsRefusedError):
        choose_changes(worker, 11, named=[12])


def test_a_documents_newest_change_stays_unless_it_has_failed():
    assert choose_of_documents(glance(900, _noted()), [[15, 16, 30, 31], [17]]) == [15, 16, 17, 30]
    with pytest.raises(NatsRefusedError, match=_OUTAGE):
        choose_of_documents(glance(900, _noted("11=E all_fail=1")), [[11, 12]])
