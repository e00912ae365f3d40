"""Create the stream of events with its retention, and with three replicas where that is possible.

A client can't ask whether JetStream can place three replicas: that depends on the servers that are
online, their free space and the account's tiers, and the connected server may be a leaf node far
from them. So without NATS_STREAM_REPLICAS, `mnc` asks for three and falls back to one. In a
cluster, the service then reports the problem `single_replica`.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

import structlog

from mnc.config import Retention
from mnc.errors import NatsError
from mnc.nats.config.account import DEFAULT_REPLICAS, NewStream, choose_replicas
from mnc.nats.config.payload_bucket import Bucket
from mnc.nats.config.redundancy import with_wanted_replicas
from mnc.nats.config.retention import as_config
from mnc.nats.config.stream_info import StreamConfig, StreamInfo
from mnc.nats.connection.failures import NO_ROOM_FOR_REPLICAS, NO_TIER
from mnc.nats.connection.stream_api import StreamApi, read_account
from mnc.nats.setup.shared_storage import storage_of

_ACCOUNT_TIMEOUT_S: Final = 2.0


async def create_stream(
    api: StreamApi, config: StreamConfig, wanted: Retention, *, has_payloads: bool
) -> StreamInfo:
    """Create a stream from `config` and `wanted`, and return its STREAM.INFO. Raises NatsError.

    Cancellation: the stream may have been created.
    """

    async def create(replicas: int, *, is_fallback: bool = False) -> StreamInfo:
        new = config.with_fields(**as_config(replace(wanted, replicas=replicas)))
        new = new if is_fallback else with_wanted_replicas(new)
        # The payload bucket of a deleted stream may still reserve a part of the storage.
        info = await (storage_of(api).fit_stream(new, None) if has_payloads else api.create(new))
        structlog.get_logger().info("stream.created", stream=api.stream, replicas=replicas)
        return info

    if wanted.replicas is not None:
        return await create(wanted.replicas)
    if has_payloads and wanted.max_bytes and await _only_fits_once(api, wanted.max_bytes):
        return await create(1, is_fallback=True)
    try:
        return await create(DEFAULT_REPLICAS)
    except NatsError as error:
        if error.code not in NO_ROOM_FOR_REPLICAS:
            raise
        with_replicas = error
    try:
        return await create(1, is_fallback=True)
    except NatsError as error:
        if error.code == NO_TIER:  # so the first rejection is the one to solve
            raise with_replicas from error
        raise


async def _only_fits_once(api: StreamApi, max_bytes: int) -> bool:
    """Return whether the stream and its payload bucket only fit the account with one replica.

    The bucket is created at the first large event, perhaps months later. If the stream had taken
    the last place in its tier, that event would stall its collection.
    """
    new = [
        NewStream(api.stream, DEFAULT_REPLICAS, max_bytes),
        NewStream(Bucket.of_stream(api.stream).stream, DEFAULT_REPLICAS, max_bytes, shares=True),
    ]
    with suppress(NatsError):  # the user may lack the permission for $JS.API.INFO
        account = await read_account(api.session, timeout_s=_ACCOUNT_TIMEOUT_S)
        return choose_replicas(account, new) == 1
    return False
