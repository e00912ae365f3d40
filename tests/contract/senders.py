"""Senders for tests that bypass group commit, or need a mode that their server wouldn't get."""

from functools import partial
from types import SimpleNamespace

from mnc.encode.subject import StreamSubjects
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.writers.batch_limit import BatchLimit
from mnc.nats.writers.headroom import Headroom
from mnc.nats.writers.marked import MarkedSender
from mnc.nats.writers.marked_state import MarkedStream
from mnc.nats.writers.renewal import MarkerRenewal
from mnc.nats.writers.sizing import BatchSizer
from mnc.nats.writers.tracked_marker import TrackedMarker
from mnc.nats.writers.unmarked import SequentialSender


def marked_sender(api, *, chains):
    subjects = StreamSubjects(api.stream)
    renewal = MarkerRenewal(MessageLookup(api, is_exclusive=True), subjects)
    return MarkedSender(
        MarkedStream(api, subjects, renewal),
        BatchSizer(max_inflight_bytes=2**25),
        BatchLimit(),
        Headroom(api.session),
        chains=chains,
    )


def with_state(sender, batch):
    """Return a new state for the batch's collection, and the batch."""
    return sender.open(TrackedMarker(batch.collection)), batch


def sequential_writer(lookup):
    """Return an object whose `publish` stores a batch of `users` in single messages."""
    sender = SequentialSender(lookup, StreamSubjects(lookup.api.stream))
    return SimpleNamespace(publish=partial(sender.publish, sender.open(TrackedMarker("users"))))
