"""A NATS account for stage tests: the fake server, its connections, and their scripted faults.

The real driver runs on top, so a fault is scripted as what happens on the wire:

    nats = FakeNats()
    nats.publish_faults = Script(None, LOST_ACK)  # the second batch is stored, but not acknowledged
    driver = nats.driver()
    ...
    assert nats.stream.events == events(1, 3)
"""

import math
from typing import NamedTuple

import trio
from tests.fakes.faults import Script, one_millisecond
from tests.fakes.jetstream import FENCE
from tests.fakes.nats_server import FakeNatsServer
from tests.fakes.nats_session import BAD_EVENT, NO_LEADER, FakeSession
from tests.fakes.stream_contents import StreamContents
from tests.fakes.values import DATABASE
from tests.fakes.virtual_time import unix_time
from tests.support.owned_stream import OwnedStream

from mnc.encode.subject import StreamSubjects, SubjectTemplate

ACK_TIMEOUT_S = 2.5
"""With this timeout, the driver probes the stream after a second, and then gives up a batch."""

_TEMPLATE = SubjectTemplate(home=DATABASE)


class SentBatch(NamedTuple):
    size: int
    """The number of messages before the last marker."""
    fence: int


class FakeNats:
    """NATS as all processes of a test see it. Each script has faults of `nats_session`."""

    def __init__(self, *, is_cluster=True, latency=one_millisecond, duplicate_window_s=math.inf):
        """`duplicate_window_s` caps the duplicate window of every stream.

        A cluster gets atomic batches. A single server gets chains, which can break.
        """
        self.publish_faults = Script()
        """The faults of batches with events."""
        self.mark_faults = Script()
        """The faults of markers without events."""
        self.read_faults = Script()
        """The faults of requests for stored messages, such as markers."""
        self.api_faults = Script()
        """The faults of all other requests to JetStream's API."""
        self.leaderless = set()
        """The names of the streams about which JetStream's API can't answer."""
        self.rejects = lambda _: False
        """Returns whether JetStream rejects an event's `Message`, with the error `rejection`."""
        self.rejection = BAD_EVENT
        self.batches = []
        """A `SentBatch` for each batch with events that was sent, in order."""
        self.latency = latency
        self.on_send = lambda _: None
        """Gets the messages of each write."""
        self.server = FakeNatsServer(unix_time, is_cluster=is_cluster)
        self.server.jetstream.max_duplicate_window_s = duplicate_window_s
        self.server.jetstream.on_store = lambda name, it: self.stream_named(name).note_stored(it)
        self._streams = {}
        self._sessions = []
        self._is_down = False
        self.stream = self.stream_named("cs")
        """The stream with the default name."""

    def stream_named(self, name):
        """Return the contents of a stream, which needn't exist yet."""
        if name not in self._streams:
            self._streams[name] = StreamContents(self.server.jetstream, name)
        return self._streams[name]

    def session(self):
        """Return a new session, which the caller has to run."""
        session = FakeSession(
            self.server, latency=self.latency, on_send=self.on_send, fault_of=self._fault_of
        )
        session.can_freeze = False
        if self._is_down:
            session.disconnect(math.inf)
        self._sessions.append(session)
        return session

    def running_session(self):
        """Return a new session that runs until the test ends."""
        session = self.session()
        trio.lowlevel.spawn_system_task(session.run)
        return session

    def driver(self, stream="cs"):
        """Return the real driver for a stream, with its own connection."""
        subjects = StreamSubjects(stream, template_of=lambda _: _TEMPLATE)
        return OwnedStream(self.running_session(), subjects=subjects, ack_timeout_s=ACK_TIMEOUT_S)

    async def publish(self, batch):
        """Publish to the stream `cs` as another process, which first creates it if necessary."""
        driver = self.driver()
        await driver.ensure()
        await driver.read_position(batch.collection)
        return await driver.publish(batch)

    def disconnect(self):
        """Break all connections until `connect`. Messages that were sent still arrive."""
        self._is_down = True
        for session in self._sessions:
            session.disconnect(math.inf)

    def connect(self):
        self._is_down = False
        for session in self._sessions:
            session.reconnect()

    def _fault_of(self, messages):
        *events, last = messages
        if last.subject.startswith("$JS.API.") and last.subject.split(".")[-1] in self.leaderless:
            return NO_LEADER
        if last.subject.startswith("$JS.API.STREAM.MSG.GET."):
            return self.read_faults()
        if last.subject.startswith("$JS.API."):
            return self.api_faults()
        if not last.reply or last.headers.keys().isdisjoint({FENCE, "Nats-Batch-Commit"}):
            return None  # such as the first of a large atomic batch's writes, or a probe
        if "Nats-Msg-Id" in last.headers:  # near a storage limit, each event is a request
            events = [last]
        if not events:
            return self.mark_faults()
        size = int(last.headers.get("Nats-Batch-Sequence", len(events) + 1)) - 1
        fence = last.headers.get(FENCE) or events[0].headers.get(FENCE)
        self.batches.append(SentBatch(size, fence and int(fence)))
        return self.publish_faults() or (self.rejection if any(map(self.rejects, events)) else None)
