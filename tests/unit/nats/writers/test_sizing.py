"""Batches grow with the latency to NATS, and stay small on a low-bandwidth link."""

import pytest

from mnc.nats.writers.sizing import BatchSizer

_MIB = 2**20


def _after_backlog(*, round_trip_s, bytes_per_s, event_bytes=1000, budget_bytes=32 * _MIB):
    """Return a sizer that has sent six full chains over a link with this latency and bandwidth."""
    sizer = BatchSizer(max_inflight_bytes=budget_bytes)
    sizer.note_stored(events=0, size_bytes=0, elapsed_s=round_trip_s, is_chain=True)
    for _ in range(6):
        events = min(sizer.max_chain_events, sizer.max_chain_bytes // event_bytes)
        size_bytes = events * event_bytes
        elapsed_s = round_trip_s + size_bytes / bytes_per_s
        sizer.note_stored(events=events, size_bytes=size_bytes, elapsed_s=elapsed_s, is_chain=True)
    return sizer


@pytest.mark.parametrize("round_trip_s", [0.0002, 0.002])
def test_a_low_latency_link_keeps_the_default_batch_size(round_trip_s):
    """`mnc` enlarges batches to make up for a long round trip to NATS, but not for 2 ms or less."""
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=60e6)
    assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, 4 * _MIB)
    assert sizer.max_atomic_bytes == 4 * _MIB


@pytest.mark.parametrize("event_bytes", [500, 1000, 100_000])
@pytest.mark.parametrize("round_trip_s", [0.02, 0.05, 0.1])
def test_batches_grow_enough_to_keep_a_high_latency_link_busy_most_of_the_time(
    round_trip_s, event_bytes
):
    """A lane waits for each batch's acknowledgement, so small batches leave the network idle.

    With NATS 20 to 100 ms away, batches grow until over 75% of the time is spent transferring data.
    """
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=20e6, event_bytes=event_bytes)
    transfer_s = min(sizer.max_chain_bytes, sizer.max_chain_events * event_bytes) / 20e6
    assert transfer_s / (transfer_s + round_trip_s) > 0.75


@pytest.mark.parametrize(("budget_mib", "batch_mib"), [(32, 8), (64, 16), (128, 32), (4096, 32)])
def test_the_batch_size_grows_with_the_in_flight_byte_limit_up_to_32_mib(budget_mib, batch_mib):
    """With a fast but distant server, a batch may use a quarter of PUBLISH_MAX_INFLIGHT_BYTES."""
    sizer = _after_backlog(
        round_trip_s=0.1, bytes_per_s=1e9, event_bytes=10_000, budget_bytes=budget_mib * _MIB
    )
    assert sizer.max_chain_bytes == sizer.max_atomic_bytes == batch_mib * _MIB
    assert sizer.max_chain_events <= 20_000


@pytest.mark.parametrize("bytes_per_s", [125_000, 2_000_000])
@pytest.mark.parametrize("round_trip_s", [0.001, 0.05, 3])
def test_a_low_bandwidth_link_gets_small_batches_whatever_its_latency(round_trip_s, bytes_per_s):
    """`mnc` normally enlarges batches if the round trip to NATS is long, but not on a slow network.

    There, a large batch would hold up the Raft heartbeats that share the connection.
    """
    sizer = _after_backlog(round_trip_s=round_trip_s, bytes_per_s=bytes_per_s)
    assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, _MIB)


def test_batch_limits_shrink_when_the_link_slows_down_or_an_ack_is_missing():
    """Batches that grew to 8 MiB on a fast network return to 1 MiB after one slow or lost reply."""
    slowed, unanswered = (_after_backlog(round_trip_s=0.05, bytes_per_s=60e6) for _ in range(2))
    assert slowed.max_chain_bytes == 8 * _MIB
    slowed.note_stored(events=8000, size_bytes=8_000_000, elapsed_s=8, is_chain=True)
    unanswered.note_unanswered()
    for sizer in (slowed, unanswered):
        assert (sizer.max_chain_events, sizer.max_chain_bytes) == (999, _MIB)


def test_a_batch_too_small_to_measure_throughput_leaves_the_size_limit_unchanged():
    """`mnc` sizes batches by the throughput to NATS that it has measured on earlier batches.

    The time for a batch of 20 KB is almost all latency, and must not be taken for a slow network.
    """
    sizer = _after_backlog(round_trip_s=0.05, bytes_per_s=60e6)
    sizer.note_stored(events=20, size_bytes=20_000, elapsed_s=0.05, is_chain=True)
    assert sizer.max_chain_bytes == 8 * _MIB
