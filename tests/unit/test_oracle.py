"""The oracle sees every kind of error: it would be worth nothing otherwise."""

import pytest
from tests.support.oracle import Event, compare

COMMITTED = [Event(f"c{n % 2}", f"{n:08X}", "insert") for n in range(20)]


def counts(report):
    return report.lost, report.duplicated, report.misordered, report.unexpected


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (COMMITTED, (0, 0, 0, 0)),
        # Order counts within a collection alone.
        (sorted(COMMITTED, key=lambda event: event.collection), (0, 0, 0, 0)),
        ([*COMMITTED[:6], COMMITTED[8], COMMITTED[7], COMMITTED[6], *COMMITTED[9:]], (0, 0, 1, 0)),
        # What MongoDB never had is unexpected, even at a place of something that it had.
        ([*COMMITTED, Event("c0", "FFFFFFFF", "insert")], (0, 0, 0, 1)),
        ([*COMMITTED, Event("c1", COMMITTED[0].place, "insert")], (0, 0, 0, 1)),
        ([*COMMITTED, Event("c0", COMMITTED[0].place, "delete")], (0, 0, 0, 1)),
        ([*COMMITTED[3:], *COMMITTED[5:9], Event("c2", "00000000", "update")], (3, 4, 0, 1)),
    ],
)
def test_each_error_is_counted(stored, expected):
    """Several at once hide none of each other, and a stream without any is exact."""
    report = compare(COMMITTED, stored)
    assert counts(report) == expected
    assert report.is_exact == (not any(expected))


def test_nothing_expected_is_not_exact():
    """A test in which nothing was written fails."""
    assert not compare([], []).is_exact


def test_report_names_the_first_differences_of_each_collection():
    """However much is wrong, the report stays readable and forgets no collection."""
    committed = [Event(f"c{n % 3}", f"{n:08X}", "insert") for n in range(3000)]
    report = compare(committed, [])
    assert report.lost == 3000
    assert {line[:2] for line in report.differences} == {"c0", "c1", "c2"}
    assert len(report.differences) <= 60
