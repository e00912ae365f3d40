"""Durations in messages read as a person would say them."""

import pytest

from mnc.support.formatting import format_duration


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0041, "4.1 ms"),
        (90, "90 s"),
        (136, "2 min"),
        (7100, "118 min"),
        (7200, "2 h"),
        (8172, "2.3 h"),
        (7 * 86400 - 3600, "7 days"),
        (3650 * 86400, "3650 days"),
    ],
)
def test_a_long_duration_has_no_hundredths(seconds, text):
    assert format_duration(seconds) == text
