"""The same settings for all collections, unless a test gives one its own."""

from functools import cache
from typing import get_args

from tests.fakes.payloads import STOPPING
from tests.fakes.values import DATABASE

from mnc.config import CollectionSettings
from mnc.config.change_streams import CaptureOptions
from mnc.encode.event import Encoder
from mnc.model import WRITES, Operation
from mnc.position.model import UNKNOWN_HIDING

OPERATIONS = frozenset(WRITES)
"""The tests of lanes and readers count the messages of documents, unless they `tell_everything`."""


def settings_for(*, snapshot_first=False, lost_history="stop", **others):
    """Return settings with these effects; "when_needed" takes snapshots first, too."""
    is_needed = lost_history == "when_needed"
    return CollectionSettings(
        mongo_snapshot="when_needed" if is_needed else "initial" if snapshot_first else "never",
        mongo_on_history_lost="stop" if is_needed else lost_history,
        **{"mongo_watch_operations": WRITES} | others,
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
        self._encoder = Encoder(stream=stream)

    def tell_everything(self):
        """Publish every operation and snapshot that a sink needs to mirror a collection."""
        everything = settings_for(
            nats_stream_name=self._stream,
            lost_history="when_needed",
            mongo_watch_operations=get_args(Operation),
        )
        self._settings_of = lambda _: everything

    def key_of(self, namespace):
        return namespace.key(home=DATABASE)

    def encode(self, change, namespace):
        return self._encoder.encode(change, self.key_of(namespace))

    def encode_run(self, run, indexes, namespace, stamp):
        return self._encoder.encode_run(run, indexes, self.key_of(namespace), stamp)

    def check(self, namespace):
        """Accept every collection."""

    def bucket_digest(self, namespace):
        """Return None, because no collection has a key-value bucket."""

    def hiding(self, _namespace):
        return UNKNOWN_HIDING

    def filters(self, _namespace):
        return {}

    def is_watched(self, _namespace):
        return True

    def searched_in(self, namespace):
        """Return None, as for a collection that is named in the settings and not discovered."""

    def of(self, namespace):
        return self._settings_of(self.own_streams.get(namespace.collection, self._stream))

    def options(self, namespace):
        return self.own_options.get(namespace.collection, self._options)

    def substitutes(self, namespace):
        return STOPPING
