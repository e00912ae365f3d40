"""Names the workers that will receive the messages of a snapshot or a rewind."""

from collections.abc import Sequence
from typing import Final

import trio

from mnc.commands.cli.nats_connection import connected_stream
from mnc.commands.cli.output import tell
from mnc.config import Settings
from mnc.errors import MncError
from mnc.model import Namespace
from mnc.nats.read.durable_consumers import ConsumerLister
from mnc.workers.audience import collection_filter
from mnc.workers.layout import worker_name

_CONNECT_S: Final = 5.0
_TOTAL_S: Final = 10.0
"""A listing takes four seconds while a NATS server is down."""


async def name_recipients(settings: Settings, namespaces: Sequence[Namespace]) -> None:
    """Print the names on standard error. The commands work without NATS, so this never fails."""
    deadline = trio.current_time() + _TOTAL_S
    for stream in sorted({*map(settings.stream_of, namespaces)}):
        names = None
        try:
            with trio.move_on_at(deadline):
                names = await _recipients(settings, stream, namespaces)
        except* MncError:
            pass
        if names is None:
            tell(f"can't list the workers of stream {stream}, which may receive these messages")
        elif names:
            tell(f"these workers and consumers will receive the messages: {', '.join(names)}")


async def _recipients(
    settings: Settings, stream: str, namespaces: Sequence[Namespace]
) -> Sequence[str]:
    async with connected_stream(settings, "mnc", _CONNECT_S, stream=stream) as api:
        info = await api.info()
        # Without the optional permission, a listing is a violation in the server's log.
        listed = (await ConsumerLister(api).all())[0] if info and info.state.consumer_count else ()
    workers = {worker_name(it): it for it in listed if it.is_durable}
    subjects = settings.subjects_of(stream)
    return sorted(
        name
        for name, it in workers.items()
        if any(map(collection_filter(it, settings, subjects), namespaces))
    )
