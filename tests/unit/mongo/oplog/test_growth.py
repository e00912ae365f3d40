"""The forecast of the oplog window, for an oplog that isn't full yet."""

import math

import pytest

from mnc.mongo.oplog.growth import OplogGrowth, OplogSize


@pytest.mark.parametrize(
    ("used_by_time", "details", "window_s"),
    [
        pytest.param({0: 0, 200: 500}, {}, 400, id="steady"),
        pytest.param({0: 0, 100: 900, 200: 950}, {}, 2000, id="import before the position"),
        pytest.param({100: 0, 110: 800, 200: 800}, {}, 125, id="import after the position"),
        pytest.param({0: 900, 200: 900}, {}, math.inf, id="idle"),
        pytest.param({200: 500}, {}, math.inf, id="one reading"),
        pytest.param({200: 500}, {"began_s": 0}, 400, id="one reading and the first entry"),
        pytest.param({180: 450, 200: 500}, {}, 400, id="restart"),
        pytest.param({0: 0, 200: 5000}, {"min_retention_s": 3600}, 3600, id="minimum retention"),
        pytest.param({0: 800, 180: 450, 200: 500}, {}, 400, id="failover"),
    ],
)
def test_the_oplog_window_is_forecast_from_the_write_rate_after_the_resume_position(
    used_by_time, details, window_s
):
    """For an oplog that isn't full yet, mnc estimates how long a position will stay resumable.

    The position is lost once the writes after it fill the whole oplog. So a large import before the
    position doesn't shorten the estimate, but one after the position does.
    """
    growth = OplogGrowth()
    for now_s, used_bytes in used_by_time.items():
        growth.add(OplogSize(used_bytes, 1000, **details), now_s)
    assert growth.window_s(100) == pytest.approx(window_s)
