"""Whether streams fit the JetStream limits of a NATS account, with or without tiers."""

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
def test_three_replicas_are_chosen_if_the_account_limits_allow_them(account, replicas):
    """A new stream gets three replicas if the NATS account has room for them, and otherwise one.

    The account needs room for both the stream and its object store for oversized payloads.
    """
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
def test_the_error_names_the_account_limit_that_a_new_stream_would_exceed(account, max_bytes, said):
    """A NATS account may limit its total storage, the size of a stream, or the number of streams.

    If the account has separate limits per replica count (tiers such as R1 and R3), the error also
    names the tier.
    """
    (shortage,) = shortages(account, [NewStream("cs", 1, max_bytes)])
    assert said in shortage.reason


def test_free_storage_of_an_account_without_tiers_is_divided_by_the_replica_count():
    """With 90 bytes free in the NATS account, a stream with three replicas can grow by 30 bytes.

    This applies to accounts with one overall limit, rather than a limit per replica count (a tier).
    """
    assert Quota.of(_usage(100, storage=10), 3).room_bytes == 30
    assert Quota.of(_usage(), 3).room_bytes is None


def test_the_usage_of_an_account_tier_is_divided_by_its_replica_count():
    """A NATS account may have a storage limit per replica count, such as tier R3 for three.

    NATS reports the usage of all replicas together, but applies the limit to one replica. So with a
    limit of 100 bytes and a reported usage of 90, a stream in R3 holds 30 bytes and can grow by 70.
    """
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
def test_storage_reserved_by_existing_streams_counts_against_the_account_limit(account, new, fits):
    """NATS reserves each stream's `max_bytes` in the account, which leaves less for a new stream.

    When an existing stream is resized, its new reservation replaces the old one.
    """
    jobs = config_with(name="jobs", num_replicas=3, max_bytes=20, storage="file")
    assert (not list(shortages(account, [new], [jobs]))) == fits
