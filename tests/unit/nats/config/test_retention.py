"""Which retention settings are applied to an existing stream, and what its buckets get."""

import pytest
from tests.fakes.stream_info import info_with

from mnc.config import Retention
from mnc.nats.config.retention import applied, differences, has_share, of_bucket, with_share
from mnc.nats.config.stream_config import new_config

_NS = 10**9


def _info(stored_bytes=0, **changes):
    limits = {"max_age": 0, "max_bytes": -1, "num_replicas": 1, "duplicate_window": 120 * _NS}
    return info_with(new_config("cs", []).fields | limits | changes, {"bytes": stored_bytes})


def test_unset_settings_change_nothing():
    """Whatever an operator has given the stream."""
    info = _info(max_age=5 * _NS, max_bytes=1000, num_replicas=5)
    assert list(differences(info, Retention())) == []


def test_zero_removes_a_limit():
    """However much the stream holds."""
    config = applied(_info(999, max_age=_NS, max_bytes=1000), Retention(max_age_s=0, max_bytes=0))
    assert (config.fields["max_age"], config.fields["max_bytes"]) == (0, -1)


def test_a_short_age_shortens_the_duplicate_window():
    """JetStream would reject the change otherwise."""
    assert applied(_info(), Retention(max_age_s=5)).fields["duplicate_window"] == 5 * _NS
    assert applied(_info(), Retention(max_age_s=500)).fields["duplicate_window"] == 120 * _NS


@pytest.mark.parametrize(
    ("stored_bytes", "before", "after"),
    [(900, -1, 1000), (901, -1, -1), (901, 5000, 5000), (950, 950, 1000)],
)
def test_a_size_limit_needs_room_unless_it_is_raised(stored_bytes, before, after):
    """Raising the limit is the remedy for a full stream."""
    info = _info(stored_bytes, max_bytes=before)
    assert applied(info, Retention(max_bytes=1000)).fields["max_bytes"] == after


def test_a_share_of_the_size_limit_is_no_difference():
    """Unless the setting or the stream's limit has changed since."""
    share = with_share(_info().config, 900, of=1000)
    assert not list(differences(_info(**share.fields), Retention(max_bytes=1000)))
    assert applied(_info(**share.fields), Retention(max_bytes=2000)).fields["max_bytes"] == 2000
    assert not has_share(share.with_fields(max_bytes=800))


def test_a_declared_stream_is_only_reported():
    """Each difference comes with its command."""
    info, wanted = _info(description="ours"), Retention(max_age_s=60, max_bytes=9, replicas=3)
    assert applied(info, wanted) == info.config
    options = [it.obstacle.remedy.split()[-1] for it in differences(info, wanted)]
    assert options == ["--max-age=60s", "--max-bytes=9", "--replicas=3"]


def test_a_bucket_follows_what_the_stream_really_has():
    """Large payloads don't expire by the setting while a declared stream keeps their events."""
    events = _info(max_age=900 * _NS, num_replicas=5).config
    wanted = Retention(max_age_s=60, max_bytes=9, replicas=3)
    assert of_bucket(wanted, events, expires=True) == Retention(
        max_age_s=900, max_bytes=9, replicas=5
    )
    assert of_bucket(wanted, events, expires=False).max_age_s is None
    assert of_bucket(Retention(), events, expires=True) == Retention()
