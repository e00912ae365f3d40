"""The same settings for all collections, unless a test gives one its own."""

from functools import cache
from typing import get_args

from tests.fakes.payloads import STOPPING

from mnc.config import CollectionSettings
from mnc.config.change_streams import CaptureOptions
from mnc.encode.event import Encoder
from mnc.model import Operation

OPERATIONS = CollectionSettings().operations


def settings_for(*, snapshot_first=False, lost_history="stop", **others):
    """Return settings with these effects; "when_needed" takes snapshots first, too."""
    is_needed = lost_history == "when_needed"
    return CollectionSettings(
        mongo_snapshot="when_needed" if is_needed else "initial" if snapshot_first else "never",
        mongo_on_history_lost="stop" if is_needed else lost_history,
        **others,
    )


class FakeLaneSettings:
    """See `LaneSettings`."""

    def __init__(self, *, stream="cs", options=CaptureOptions(), **effects):  # noqa: B008 - frozen
        """`effects` are arguments of `settings_for`."""
        self.own_options = {}
        self.own_streams = {}
        self._stream = stream
        self._options = options
        self._settings_of = cache(lambda name: settings_for(nats_stream_name=name, **effects))
        self.encode = Encoder(stream=stream).encode
        self.encode_run = Encoder(stream=stream).encode_run

    def tell_everything(self):
        """Publish all that a copy of a collection needs."""
        everything = settings_for(
            nats_stream_name=self._stream,
            lost_history="when_needed",
            mongo_watch_operations=get_args(Operation),
        )
        self._settings_of = lambda _: everything
        self.encode = Encoder(stream=self._stream, has_needed_snapshots=True).encode

    def check(self, collection):
        """Know them all."""

    def form(self, collection):
        """Have no buckets."""

    def searched_in(self, collection):
        """Name them all."""

    def of(self, collection):
        return self._settings_of(self.own_streams.get(collection, self._stream))

    def options(self, collection):
        return self.own_options.get(collection, self._options)

    def remedies(self, collection):
        return STOPPING
