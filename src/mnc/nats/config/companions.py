"""The *companions* of an event stream: the other streams that `mnc serve` maintains for it. Pure.

| Companion | Exists | Follows the event stream's |
| --- | --- | --- |
| payload bucket | with NATS_OVERSIZE=objectstore | replicas, size limit and maximum age |
| key-value buckets | with NATS_KV_BUCKET | replicas and size limit |
| notice stream | with NATS_NOTICES, for NATS_STREAM_NAME | replicas |

If the stream has key-value buckets, its payloads don't expire, because keys still refer to them.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from mnc.config import Retention, Settings
from mnc.nats.config.bucket_config import WantedBucket
from mnc.nats.config.payload_bucket import Bucket
from mnc.nats.config.retention import of_bucket
from mnc.nats.config.stream_config import notice_stream
from mnc.nats.config.stream_info import StreamConfig


@dataclass(frozen=True, slots=True)
class Companion:
    """A stream that follows the retention of an event stream."""

    stream: str
    followed: Retention
    """The retention settings of the event stream that apply to this stream too."""
    expires: bool = False

    @classmethod
    def of_kv_bucket(cls, bucket: WantedBucket) -> Self:
        """Return the stream behind a key-value bucket."""
        return cls(bucket.bucket_stream, bucket.retention)

    def retention(self, events: StreamConfig) -> Retention:
        """Return this stream's retention, given the event stream's configuration."""
        return of_bucket(self.followed, events, expires=self.expires)


@dataclass(frozen=True, slots=True, kw_only=True)
class Companions:
    """The companions that the settings ask for, whether or not they exist yet."""

    payloads: Companion | None
    kv_buckets: Sequence[Companion]
    notices: Companion | None

    def all(self) -> Sequence[Companion]:
        """Return the companions of all kinds."""
        return [it for it in (self.payloads, *self.kv_buckets, self.notices) if it is not None]


def companions_of(
    settings: Settings, stream: str, kv_buckets: Iterable[WantedBucket] = ()
) -> Companions:
    """Return a stream's companions, each once.

    The caller supplies `kv_buckets`, because they depend on which collections exist.
    """
    wanted = settings.retention_of(stream)
    payloads = notices = None
    if stream in settings.streams_with_payloads:
        expires = stream not in settings.streams_with_buckets
        payloads = Companion(Bucket.of_stream(stream).stream, wanted, expires=expires)
    if settings.nats_notices and stream == settings.nats_stream_name:
        notices = Companion(notice_stream(stream), Retention(replicas=wanted.replicas))
    distinct = dict.fromkeys(map(Companion.of_kv_bucket, kv_buckets))
    return Companions(payloads=payloads, kv_buckets=[*distinct], notices=notices)
