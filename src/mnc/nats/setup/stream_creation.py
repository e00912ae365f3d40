"""Create the stream of events with its retention, and with three replicas where that is possible.

A client can't ask whether JetStream can place three replicas: that depends on the servers that are
online, their free space and the account's tiers, and the connected server may be a leaf node far
from them. So without NATS_STREAM_REPLICAS, `mnc` asks for what `plan_replicas` says, and falls
back to one. In a cluster, the service then reports the problem `single_replica`.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

import structlog

from mnc.errors import NatsError
from mnc.nats.config.account import Account
from mnc.nats.config.permissions import ACCOUNT_INFO
from mnc.nats.config.redundancy import with_wanted_replicas
from mnc.nats.config.retention import as_config
from mnc.nats.config.stream_info import StreamConfig, StreamInfo
from mnc.nats.config.topology import Topology
from mnc.nats.connection.failures import NO_ROOM_FOR_REPLICAS, NO_TIER
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi, read_account
from mnc.nats.setup.shared_storage import bucket_api, storage_of
from mnc.nats.setup.stream_plan import WantedStream, plan_replicas

_ACCOUNT_TIMEOUT_S: Final = 2.0


async def create_stream(
    api: StreamApi,
    config: StreamConfig,
    wanted: WantedStream,
    topology: Topology,
    *,
    has_payloads: bool,
) -> StreamInfo:
    """Create a stream from `config` and `wanted`, and return its STREAM.INFO. Raises NatsError.

    Cancellation: the stream may have been created.
    """
    is_chosen = wanted.retention.replicas is not None

    async def create(replicas: int) -> StreamInfo:
        new = config.with_fields(**as_config(replace(wanted.retention, replicas=replicas)))
        new = with_wanted_replicas(new) if is_chosen or replicas > 1 else new
        # The payload bucket of a deleted stream may still reserve a part of the storage.
        info = await (storage_of(api).fit_stream(new, None) if has_payloads else api.create(new))
        structlog.get_logger().info("stream.created", stream=api.stream, replicas=replicas)
        return info

    account = await _account(api.session)
    # The payload bucket of a deleted stream already counts against the account's limits.
    bucket = await bucket_api(api).info() if has_payloads else None
    existing = [] if bucket is None else [bucket.config]
    replicas = plan_replicas(wanted, topology, account, existing, has_payloads=has_payloads)
    try:
        return await create(replicas)
    except NatsError as error:
        if is_chosen or replicas == 1 or error.code not in NO_ROOM_FOR_REPLICAS:
            raise
        with_replicas = error
    try:
        return await create(1)
    except NatsError as error:
        if error.code == NO_TIER:  # so the first rejection is the one to solve
            raise with_replicas from error
        raise


async def _account(session: NatsSession) -> Account | None:
    """Return the account's limits, or None if the user may not read them."""
    with suppress(NatsError), session.denials.expected(ACCOUNT_INFO):
        return await read_account(session, timeout_s=_ACCOUNT_TIMEOUT_S)
    return None
