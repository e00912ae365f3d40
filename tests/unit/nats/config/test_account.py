"""What an account with or without tiers has room for."""

import pytest
from tests.fakes.stream_info import config_with

from mnc.nats.config.account import NewStream, Quota, choose_replicas, shortages


def _usage(max_storage=-1, *, storage=0, reserved=0, streams=0, **limits):
    limits = {"max_storage": max_storage, **limits}
    return {"storage": storage, "reserved_storage": reserved, "streams": streams, "limits": limits}


def _tiers(**tiers):
    return _usage(0) | {"tiers": tiers}


@pytest.mark.parametrize(
    ("account", "replicas"),
    [
        (_usage(), 3),
        (_usage(30), 3),
        (_usage(29), 1),  # each replica counts
        (_usage(30, reserved=1), 1),
        (_tiers(R1=_usage(10), R3=_usage(10)), 3),  # within a tier, a stream counts once
        (_tiers(R1=_usage(10), R3=_usage(9)), 1),
        (_tiers(R1=_usage(20), R3=_usage(20, max_streams=1)), 1),
        (_tiers(R1=_usage(5)), 1),
        (_tiers(R3=_usage(5)), 3),
    ],
)
def test_three_replicas_are_chosen_where_they_fit(account, replicas):
    """For a stream of 10 bytes and its payload bucket."""
    new = [NewStream("cs", 3, 10), NewStream("OBJ_cs_payloads", 3, 10, shares=True)]
    assert choose_replicas(account, new) == replicas


@pytest.mark.parametrize(
    ("account", "max_bytes", "said"),
    [
        (_tiers(R3=_usage()), 10, "needs tier R1, but the account only has R3"),
        (_tiers(R1=_usage(9)), 10, "tier R1 of the account only has 9 B left"),
        (_usage(max_bytes_required=True), None, "set NATS_STREAM_MAX_BYTES"),
        (_usage(storage_max_stream_bytes=9), 10, "allows 9 B for a stream"),
        (_usage(max_streams=2, streams=2), 10, "may have 2 streams and has 2"),
    ],
)
def test_each_limit_is_named(account, max_bytes, said):
    """The top-level limits of an account with tiers, which are 0, never are."""
    (shortage,) = shortages(account, [NewStream("cs", 1, max_bytes)])
    assert said in shortage.reason


def test_replicas_share_the_room_of_an_account_without_tiers():
    """The stream is full when its three copies have used it up."""
    assert Quota.of(_usage(100, storage=10), 3).room_bytes == 30
    assert Quota.of(_usage(), 3).room_bytes is None


def test_a_tier_limits_one_replica_but_reports_all():
    """A stream of 30 bytes isn't close to a limit of 100."""
    quota = Quota.of(_tiers(R3=_usage(100, storage=90)), 3)
    assert (quota.stored_bytes, quota.room_bytes) == (30, 70)


@pytest.mark.parametrize(
    ("account", "new", "fits"),
    [
        (_usage(100, reserved=20), NewStream("cs", 1, 40), True),
        (_usage(100, reserved=20), NewStream("cs", 1, 41), False),  # jobs reserves 3 * 20
        (_usage(100, reserved=20), NewStream("jobs", 3, 33), True),
        (_usage(100, reserved=20), NewStream("jobs", 3, 34), False),
        (_usage(max_streams=1, streams=1), NewStream("jobs", 3, 30), True),
        (_tiers(R3=_usage(100, reserved=20)), NewStream("cs", 3, 80), True),
        (_tiers(R3=_usage(100, reserved=20)), NewStream("jobs", 3, 100), True),
        (_tiers(R1=_usage(19), R3=_usage(100, reserved=20)), NewStream("jobs", 1, 20), False),
    ],
)
def test_existing_streams_count_as_nats_admits_them(account, new, fits):
    """An updated stream replaces its own reservation."""
    jobs = config_with(name="jobs", num_replicas=3, max_bytes=20, storage="file")
    assert (not list(shortages(account, [new], [jobs]))) == fits
