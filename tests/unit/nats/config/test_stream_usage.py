"""The forecast of when a stream will be full."""

import pytest
from tests.fakes.stream_info import info_with

from mnc.nats.config.account import Quota
from mnc.nats.config.retention import with_share
from mnc.nats.config.stream_usage import Reading, UsageHistory, filling_up

_GB, _HOUR_S, _DAY_S = 10**9, 3600, 86400


def _info(gigabytes, *, limit=0, age_days=0, **changes):
    config = {"name": "cs", "discard": "new", "max_bytes": limit * _GB or -1}
    config |= {"max_age": age_days * _DAY_S * 10**9, **changes}
    return info_with(config, {"bytes": round(gigabytes * _GB), "messages": 1000})


def _days(usage):
    return None if usage["full_in_s"] is None else round(usage["full_in_s"] / _DAY_S, 1)


def _at_once(events, oldest_days, **others):
    reading = Reading(events=events, oldest_event_age_s=oldest_days * _DAY_S, **others)
    return UsageHistory().add(reading, now_s=0)


@pytest.mark.parametrize(
    ("events", "oldest_days", "days"),
    [
        (_info(3), 3, None),
        (_info(3, limit=10), 3, 7),
        (_info(3, limit=10, age_days=7), 3, None),  # it levels off at 7 GB
        (_info(3, limit=5, age_days=7), 3, 2),
        (_info(7, limit=8, age_days=7), 7, None),
        (_info(3, limit=10, discard="old"), 3, None),
        (_info(3, max_msgs=2000), 3, 3),
        (_info(9.999, limit=10, age_days=7), 7, 0),  # full, which is why it doesn't grow
    ],
)
def test_time_until_full_is_forecast_from_a_single_reading_of_size_and_age(
    events, oldest_days, days
):
    """A stream that holds 3 GB from the last 3 days will reach a limit of 10 GB in 7 more days.

    One measurement must suffice, because `mnc check` and a starting `mnc serve` have no earlier
    ones.
    """
    assert _days(_at_once(events, oldest_days)) == days


def test_the_forecast_uses_the_limit_that_will_be_reached_first():
    """The forecast of when a stream will be full considers more than the stream's own size limit.

    The object store for oversized payloads, or the NATS account's quota, may fill up sooner.
    """
    events, payloads = _info(1, limit=10), _info(5, limit=10)
    usage = _at_once(events, 1, payloads=payloads)
    assert (usage["bytes"], usage["payload_bytes"], _days(usage)) == (6 * _GB, 5 * _GB, 1)
    quota = Quota.of({"storage": 18 * _GB, "limits": {"max_storage": 27 * _GB}}, 3)
    assert _days(_at_once(events, 1, payloads=payloads, quota=quota)) == 0.5


def test_a_payload_bucket_at_its_limit_is_not_full_if_it_shares_storage_with_the_stream():
    """The object store for oversized payloads may share one storage budget with the event stream.

    mnc can then move unused space from the stream to that bucket, so the forecast of when storage
    runs out uses the combined size and limit of both.
    """
    payloads = _info(1, **with_share(_info(1).config, _GB, of=9 * _GB).fields)
    assert _days(_at_once(_info(1, limit=9), 1, payloads=payloads)) == 4


def _after(hours, *, gigabytes_a_day, start, oldest_days, **limits):
    history = UsageHistory()
    for now_s in range(0, round(hours * _HOUR_S) + 1, 60):
        events = _info(start + gigabytes_a_day * now_s / _DAY_S, **limits)
        reading = Reading(events=events, oldest_event_age_s=oldest_days * _DAY_S)
        usage = history.add(reading, now_s)
    return usage


def test_the_forecast_follows_the_current_growth_rate():
    """The forecast of when a stream will be full uses recent growth, not the long-term average.

    A stream that was quiet for a year triggers a warning within an hour of getting busy.
    """
    busy = _after(1, gigabytes_a_day=24, start=1, oldest_days=365, limit=50)
    assert _days(busy) == 2
    assert "full in 2 days at the current rate" in filling_up(busy)
    assert filling_up(_after(1, gigabytes_a_day=0, start=40, oldest_days=1, limit=50)) is None


def test_the_forecast_accounts_for_old_events_that_will_expire():
    """The forecast of when a stream will be full subtracts the events that `max_age` will remove.

    Here, 10 GB arrive per day. From tomorrow, 1 GB of old events expires per day, so the net growth
    falls to 9 GB.
    """
    usage = _after(1, gigabytes_a_day=10, start=5.6, oldest_days=6, limit=34, age_days=7)
    assert _days(usage) == 3


def _warnings(gigabytes_at, *, hours, age_s):
    history = UsageHistory()
    for now_s in range(0, hours * _HOUR_S, 120):
        events = _info(gigabytes_at(now_s), limit=100, age_days=7)
        if filling_up(history.add(Reading(events=events, oldest_event_age_s=age_s + now_s), now_s)):
            yield now_s


@pytest.mark.parametrize("age_s", [0, 5 * _DAY_S])
@pytest.mark.parametrize(("percent", "takes_s"), [(2, 1), (8, 600)])
def test_a_one_off_import_does_not_trigger_a_warning_that_the_stream_is_filling_up(
    percent, takes_s, age_s
):
    assert not [*_warnings(lambda at_s: percent * min(at_s / takes_s, 1), hours=2, age_s=age_s)]


def test_hourly_imports_that_would_fill_the_stream_in_two_days_cause_a_warning_on_day_one():
    """The forecast detects growth that comes in regular bursts, with no writes in between.

    With 2 GB arriving once an hour and a limit of 100 GB, the warning must appear within 15 hours.
    """
    assert any(_warnings(lambda at_s: 2 * (at_s // _HOUR_S), hours=15, age_s=0))
