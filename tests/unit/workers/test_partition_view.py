"""Who holds a partition, and how many replicas there are, as far as consumer info reveals it."""

import pytest
from tests.unit.workers.listings import glance

from mnc.workers.partition_view import estimate_replicas, partition_views
from mnc.workers.progress import Worker

_SERIAL = {"window": 1, "pin": "", "held": 1, "delivered_s": 99}


@pytest.mark.parametrize(
    ("facts", "is_held", "replicas"),
    [
        pytest.param({"pulls": 3}, True, 3, id="a pin and two standbys"),
        pytest.param({"pulls": 0}, True, 1, id="the pin's owner is between two pulls"),
        pytest.param({"pulls": 2, "pin": ""}, False, 2, id="no message has given a pin yet"),
        pytest.param({"pulls": 0, "pin": "", "held": 5}, False, 0, id="a killed replica's window"),
        pytest.param(_SERIAL | {"pulls": 1}, True, 2, id="a serial call and a standby"),
        pytest.param(_SERIAL | {"pulls": 1, "repeats": 2}, False, 1, id="a serial backoff"),
        pytest.param(_SERIAL | {"pulls": 0, "repeats": 2}, True, 1, id="a serial retry"),
        pytest.param(_SERIAL | {"pulls": 0, "delivered_s": 0}, False, 0, id="an abandoned call"),
    ],
)
def test_replicas_show_as_pulls_pins_and_serial_calls(facts, is_held, replicas):
    worker = glance(100, facts)
    assert (partition_views(worker)[0].is_held, estimate_replicas(worker)) == (is_held, replicas)


def test_partitions_are_in_numeric_order_and_a_silent_one_has_no_outdated_figures():
    notes = {"mnc.filter": "cs.users.{partition}.>", "mnc.count": "12"}
    names = "mailer", "mailer-10", "mailer-2"
    known = glance(9, *({"name": it, "notes": notes, "held": 4, "window": 4} for it in names))
    worker = Worker.of(known.subjects, known.partitions, {"mailer-2", "mailer-11"})
    rows = [(it.partition, it.backlog, it.is_window_full) for it in partition_views(worker)]
    assert rows == [(0, 4, True), (2, None, None), (10, 4, True), (11, None, None)]
