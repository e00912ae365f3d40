"""`mnc check` distinguishes a stalled majority commit point from a write that is replicating."""

from datetime import UTC, datetime

import pytest
import trio
from bson import Timestamp

from mnc.commands.check.mongo import confirmed_majority_lag_s


def _hello(*, last, majority):
    """Return a primary's reply at second 120, given the seconds of two of its writes."""
    return {
        "localTime": datetime.fromtimestamp(120, UTC),
        "lastWrite": {
            "opTime": {"ts": Timestamp(last, 1)},
            "majorityOpTime": {"ts": Timestamp(majority, 1)},
            "majorityWriteDate": datetime.fromtimestamp(majority, UTC),
        },
    }


@pytest.mark.parametrize(
    ("later", "lag_s"),
    [
        (_hello(last=120, majority=120), 0),
        (_hello(last=121, majority=120), 0),
        (_hello(last=120, majority=101), 19),
        (_hello(last=121, majority=102), 19),
    ],
    ids=["first write after a pause", "first of many writes", "stuck", "far behind"],
)
async def test_majority_commit_lag_is_reported_only_if_a_second_sample_confirms_it(
    later, lag_s, autojump_clock
):
    """`mnc check` measures how far MongoDB's majority commit point is behind the latest write.

    Just after the first write of an idle replica set, the commit point is still at the previous,
    much older write. A single sample would mistake that gap for replication lag.
    """
    first = _hello(last=120, majority=101)

    async def ask_again():
        return first if trio.current_time() < 0.5 else later

    assert await confirmed_majority_lag_s(first, ask_again) == lag_s
