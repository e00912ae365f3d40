"""Find the events on a collection's former subjects, and let a worker's consumer receive them.

After `cs.shop.users.*.*` has had a partition for a while, some events are on `cs.shop.users.*.*.*`.
The worker's layout can't include these, because the replicas derive it from the present subjects.
But they compare only the consumer's metadata. So a consumer without partitions can have the former
filters in addition, and then delivers the events of all periods in the stream's order.

All functions raise NatsError.
"""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import combinations
from typing import get_args

from mnc.encode.subject import marker_subject
from mnc.errors import NatsRefusedError
from mnc.formatting import format_version
from mnc.model import Operation
from mnc.nats.config.stream_config import MIXED_FILTERS
from mnc.nats.config.subject_patterns import are_mixed, is_covered, overlap
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.marker_format import StoredMarker
from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.setup.publishing_mode import versions_in
from mnc.workers.layout import Layout, floor_seq, reach_of


async def missed_subjects(
    lookup: MessageLookup, worker: ListedConsumer, former: Collection[str], present: Sequence[str]
) -> Sequence[str]:
    """Return the `former` filters with stored events that a worker should have received.

    These are the events since its creation, or since the first event that it does receive. A new
    worker doesn't need the events from before the subjects changed, but it must not have a gap.
    """
    reach = reach_of(worker)
    if not (unreached := [subject for subject in former if not is_covered(subject, reach)]):
        return []
    firsts = [await lookup.first(subject, worker.start_seq) for subject in reach]
    since_seq = min([floor_seq(worker) + 1, *(first.stream_seq for first in firsts if first)])
    return await used_subjects(lookup, unreached, max(since_seq, worker.start_seq), present)


async def used_subjects(
    lookup: MessageLookup, former: Collection[str], since_seq: int, present: Sequence[str]
) -> Sequence[str]:
    """Return the `former` filters with events from `since_seq` on, unless those may be foreign."""
    used = [subject for subject in former if await lookup.first(subject, since_seq)]
    shared = await _shared(lookup.api, used, present)
    return [subject for subject in used if subject not in shared]


async def widened_filters(api: StreamApi, layout: Layout, former: Collection[str]) -> Sequence[str]:
    """Return the filters of a consumer that gets a layout's events and those on `former` filters.

    Raises NatsRefusedError if that consumer would skip events, or get another collection's.
    """
    filters = {*layout.wildcards, *former}
    filters = {subject for subject in filters if not is_covered(subject, filters - {subject})}
    if await _shared(api, former, layout.wildcards):
        raise unreachable_error("another collection may now have their subjects")
    version = versions_in(await api.leader_info())[0] or ()
    if version < MIXED_FILTERS and any(are_mixed(*pair) for pair in combinations(filters, 2)):
        raise unreachable_error(
            f"nats-server {format_version(version)} can't combine their filter with the present "
            f"one, which needs {format_version(MIXED_FILTERS)}"
        )
    return sorted(filters)


def unreachable_error(cause: str) -> NatsRefusedError:
    """Return the error for changes on former subjects that a worker can't be given."""
    return NatsRefusedError(
        f"the worker can't start that far back: NATS_SUBJECT has changed since some of the changes "
        f"were published, and {cause}",
        remedy="restart the worker with `--from now`, and then run `mnc rewind`",
    )


async def _shared(api: StreamApi, former: Collection[str], present: Sequence[str]) -> set[str]:
    """Return the `former` filters that match the subjects of a collection outside of `present`."""
    if not former:
        return set()
    others = list[str]()
    for message in await api.last_messages([*await api.subjects(marker_subject(api.stream))]):
        with suppress(NatsRefusedError):  # the lane reports a damaged marker
            marker = message and StoredMarker.decode(message)
            if marker and not is_covered(marker.events, present):
                others += _possible_subjects(marker)
    return {subject for subject in former if any(overlap(subject, other) for other in others)}


def _possible_subjects(marker: StoredMarker) -> Iterator[str]:
    """Fill in a marker's partition and operation, whose wildcards can't stand for a name."""
    tokens = marker.partitioning.in_first(marker.events).split(".")
    wildcards = [at for at, part in enumerate(marker.events.split(".")) if part == "*"]
    kinds = dict(zip(wildcards, marker.content.wildcard_kinds, strict=False))
    for operation in (*get_args(Operation), "read"):
        filled = (operation if kinds.get(at) == "o" else token for at, token in enumerate(tokens))
        yield ".".join(filled)
