"""The test oracle, which compares the stream with MongoDB's commits, detects each kind of error."""

import pytest
from tests.support.oracle import Event, compare

COMMITTED = [Event(f"c{n % 2}", f"{n:08X}", "insert") for n in range(20)]


def counts(report):
    return report.lost, report.duplicated, report.misordered, report.unexpected


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (COMMITTED, (0, 0, 0, 0)),
        # Order only matters within a collection.
        (sorted(COMMITTED, key=lambda event: event.collection), (0, 0, 0, 0)),
        ([*COMMITTED[:6], COMMITTED[8], COMMITTED[7], COMMITTED[6], *COMMITTED[9:]], (0, 0, 1, 0)),
        # An event that MongoDB never committed is unexpected, even at a real event's position.
        ([*COMMITTED, Event("c0", "FFFFFFFF", "insert")], (0, 0, 0, 1)),
        ([*COMMITTED, Event("c1", COMMITTED[0].place, "insert")], (0, 0, 0, 1)),
        ([*COMMITTED, Event("c0", COMMITTED[0].place, "delete")], (0, 0, 0, 1)),
        ([*COMMITTED[3:], *COMMITTED[5:9], Event("c2", "00000000", "update")], (3, 4, 0, 1)),
    ],
)
def test_the_oracle_counts_lost_duplicated_misordered_and_unexpected_events(stored, expected):
    """The oracle compares the stream with MongoDB's commits. One error must not mask another."""
    report = compare(COMMITTED, stored)
    assert counts(report) == expected
    assert report.is_exact == (not any(expected))


def test_the_oracle_does_not_accept_an_empty_comparison():
    """A test that wrote no events must fail instead of passing vacuously."""
    assert not compare([], []).is_exact


def test_the_oracle_report_lists_a_few_differences_for_every_collection():
    """Even with 3,000 lost events, the report has at most 60 lines and omits no collection."""
    committed = [Event(f"c{n % 3}", f"{n:08X}", "insert") for n in range(3000)]
    report = compare(committed, [])
    assert report.lost == 3000
    assert {line[:2] for line in report.differences} == {"c0", "c1", "c2"}
    assert len(report.differences) <= 60
