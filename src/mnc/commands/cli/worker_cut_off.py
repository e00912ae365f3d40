"""Find the workers that are cut off, for a command that has no access to MongoDB.

The service learns from the checkpoints which collections a stream has had. Here, the stream's
markers take their place, and `mnc.workers.cut_off` does the rest. A marker can expire, so a
collection also counts if a consumer that names it has ever received a message.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from mnc.config import Settings
from mnc.encode.subject import decode_name, marker_subject
from mnc.errors import NatsError, Reason
from mnc.model import Namespace
from mnc.nats.config.stream_info import unix_time_s
from mnc.nats.connection.stream_api import StreamApi
from mnc.workers.cut_off import CutOffSearch, StreamRecord
from mnc.workers.layout import collections_of
from mnc.workers.progress import Worker
from mnc.workers.selection import is_name


async def find_cut_off(
    api: StreamApi, settings: Settings, workers: Sequence[Worker]
) -> Mapping[str, Reason]:
    """Return why the settings cut off some of a stream's workers, by name. Raises NatsError.

    Only watched collections count. So an operator who has set nothing but NATS_SERVER_URL isn't
    told that a healthy worker contradicts the default subjects.
    """
    if not settings.mongo_database:  # no section can be matched
        return {}
    record = StreamRecord()
    for namespace in map(settings.namespace_of, sorted(await _keys(api, workers))):
        if settings.selections.wants(namespace):
            record.add(namespace, settings)
    moved = [it for it in record.collections if settings.stream_of(it) != api.stream]
    record.left_at_s |= await _earliest_moves_s(api, settings, moved)
    consumers = [it for worker in workers for it in worker.consumers]
    return await CutOffSearch(api, settings, record).find(consumers)


async def _keys(api: StreamApi, workers: Sequence[Worker]) -> set[str]:
    """Return the collections that the stream is known to have had."""
    keys = set[str]()
    for subject in await api.subjects(marker_subject(api.stream)):
        with suppress(ValueError):
            name = decode_name(subject.partition(".")[2])
            if isinstance(name, str) and not name.startswith("$"):  # not a retirement marker
                keys.add(name)
    for worker in workers:
        if any(it.deliveries for it in worker.consumers):
            keys.update(filter(is_name, collections_of(worker.consumers[0], worker.subjects)))
    return keys


async def _earliest_moves_s(
    api: StreamApi, settings: Settings, moved: Sequence[Namespace]
) -> Mapping[Namespace, float]:
    """Return the later of each collection's last marker and the creation of its new stream."""
    created_s = dict.fromkeys(map(settings.stream_of, moved), 0.0)
    for stream in created_s:
        with suppress(NatsError):  # the user may have no permissions for that stream
            if info := await StreamApi(api.session, stream=stream).info():
                created_s[stream] = unix_time_s(info.created)
    subjects = [marker_subject(api.stream, settings.key_of(it)) for it in moved]
    return {
        it: max(created_s[settings.stream_of(it)], marker.stored_at_s if marker else 0)
        for it, marker in zip(moved, await api.last_messages(subjects), strict=True)
    }
