"""The periodic jobs that maintain a stream. Each runs until it is cancelled.

The drivers decide what is due and carry it out. This module decides how often they are asked, and
what happens after a failure.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import structlog
import trio

from mnc.errors import NatsError, NatsUnavailableError, StreamMissingError
from mnc.nats.buckets.large_payloads import MAX_REMOVED, JetStreamPayloadStore
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.nats.stream import JetStream
from mnc.support.concurrency.ticks import sleep_to_tick

_CHECK_EVERY_S: Final = 10.0

_RENEW_AGAIN_S: Final = 10.0
"""How long renewals pause after the stream has rejected one, for example because it is full."""

_RENEW_RETIREMENT_MARKERS_EVERY_S: Final = 5.0

_SWEEP_EVERY_S: Final = 600.0


async def watch_for_data_loss(stream: JetStream) -> None:
    """Check that the newest markers are still there, and otherwise let every lane check its own.

    The stream can lose messages without a reconnect, because in a cluster or behind a leaf node it
    may be on another server than the connected one.
    """
    with suppress(NatsError):  # the stream looks again before this instance publishes
        await stream.look_for_removed_tail()
    while True:
        await sleep_to_tick(_CHECK_EVERY_S)
        try:
            has_lost = await stream.has_lost_markers()
        except NatsError as error:
            has_lost = isinstance(error, StreamMissingError)
        if has_lost:
            stream.suspect_data_loss()


async def keep_renewing_markers(stream: JetStream) -> None:
    """Renew the markers of the collections that this instance owns."""
    log = structlog.get_logger().bind(stream=stream.name)
    async with stream.noticing_consumers():
        while True:
            await sleep_to_tick(1)
            try:
                await stream.renew_markers()
            except NatsError as error:  # the lanes report the cause when they have events
                log.debug("stream.renewal_failed", kind=error.kind, error=str(error))
                await trio.sleep(1 if error.is_transient else _RENEW_AGAIN_S)


async def keep_renewing_retirement_markers(
    markers: RetiredMarkers, databases: Callable[[], Iterable[str]]
) -> None:
    """Renew the retirement markers of the discoveries for `databases`."""
    while True:
        await sleep_to_tick(_RENEW_RETIREMENT_MARKERS_EVERY_S)
        with suppress(NatsError):  # the next retirement reports the cause
            await markers.renew_retirement_markers(databases())


async def keep_sweeping_payloads(store: JetStreamPayloadStore) -> None:
    """Remove the large payloads that no message refers to, at once and then periodically."""
    log = structlog.get_logger().bind(stream=store.stream)
    while True:
        await store.session.wait_connected()
        removed = 0
        try:
            removed = await store.sweep()
        except NatsUnavailableError as error:
            log.debug("payloads.sweep_failed", kind=error.kind, error=str(error))
        except NatsError as error:
            log.warning("payloads.sweep_failed", kind=error.kind, error=str(error))
        else:
            if removed:
                log.info("payloads.swept", removed=removed)
        # At the limit, more orphans remain.
        await trio.sleep(_SWEEP_EVERY_S if removed < MAX_REMOVED else 1)
