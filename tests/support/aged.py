"""A stream that behaves like one that is months old, and a count of the bytes that NATS reads.

nats-server stores a stream in blocks of 8 MB, and keeps an index of each block's subjects for two
minutes after its last use. So on a young stream, a request that visits every block seems free. On
an aged stream, the same request reads every block from disk. With more than 65,536 subjects, the
server also stops skipping blocks for a filter with wildcards.

A restart empties the caches at once, and the bytes that the server then reads don't depend on how
busy the machine is:

    with aged.cold_caches() as reads:
        aged.insert("countries")
    assert reads.bytes < 4 * BLOCK_BYTES

Building a stream takes several seconds, so the tests of a module should share one.
"""

import os
import shutil
from contextlib import ExitStack, closing, contextmanager
from enum import Enum, auto
from pathlib import Path
from unittest.mock import patch

from tests.support.deployment import DUPLICATE_WINDOW_S, Deployment
from tests.support.jetstream import ask_jetstream, change_stream, create_stream, last_of_subject
from tests.support.nats_reader import Connection
from tests.support.servers import old_nats_server
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import start_nats_server
from mnc.nats.config.stream_config import new_config

BLOCK_BYTES = 8 * 2**20
"""nats-server reads a whole block to return one of its messages."""

SUBJECTS = 70_000
"""More than the 65,536 up to which nats-server uses its subject index to skip blocks."""

QUIET, SPARSE, EMPTY, BUSY = COLLECTIONS = ("countries", "prices", "drafts", "orders")
"""The watched collections.

QUIET has events only at the beginning of the stream, SPARSE at both ends, and EMPTY has none.
BUSY has events at the beginning, and is the one for a test's own load.
"""

FILLER = "filler"
"""The collection in the subjects of the bulk, which another publisher sends straight to NATS."""

_IN_FLIGHT_BYTES = 2**20
_TIMEOUT_S = 60


class Markers(Enum):
    """What `mnc` did while the stream grew."""

    LEFT_BEHIND = auto()
    """It was stopped, so the markers are at the beginning of the stream."""
    KEPT_UP = auto()
    """It ran throughout, and is still running as `AgedStream.connector`."""


class Reads:
    """Counts what a process reads from files and sockets, even from the page cache. Linux only."""

    def __init__(self, pid):
        self._path = Path(f"/proc/{pid}/io")
        self._before = self._total()
        self._final = None

    @property
    def bytes(self):
        """The bytes since this object was created, up to `stop`."""
        return (self._total() if self._final is None else self._final) - self._before

    def stop(self):
        self._final = self._total()

    def _total(self):
        counts = dict(line.split(": ") for line in self._path.read_text().splitlines())
        return int(counts["rchar"])


class AgedStream:
    """A deployment on its own nats-server. `aged_stream` builds one."""

    def __init__(self, deployment, start_nats, nats_server):
        self.deployment = deployment
        self.nats_server = nats_server
        self.connector = None
        """The connector that `start` started last."""
        self._start_nats = start_nats
        self._filled = 0

    @property
    def state(self):
        """The `state` in the answer to STREAM.INFO."""
        return self._info()["state"]

    def marker_seq(self, collection):
        """Return the sequence number of a collection's last marker, or None."""
        stream = self.deployment.stream
        marker = last_of_subject(self.nats_server.url, stream, f"{stream}_position.{collection}")
        return marker and marker.stream_seq

    def start(self, **settings):
        """Start a connector, and return it when it is ready."""
        self.connector = self.deployment.start_ready(**settings)
        return self.connector

    def stop(self):
        assert self.connector.terminate() == 0

    def insert(self, collection, *documents):
        """Insert documents, or an empty one, and wait until `connector` has published them."""
        with self.publishing(len(documents) or 1):
            self.deployment.db[collection].insert_many(documents or [{}])

    @contextmanager
    def publishing(self, events):
        """After the block, wait until `connector` has published this many more events."""
        enough = self.connector.counted("events_published") + events
        yield
        wait_until(
            lambda: self.connector.counted("events_published") >= enough,
            timeout_s=_TIMEOUT_S,
            what=f"{events} more events",
        )

    def grow(self, size_bytes, *, subjects=1000):
        """Append about `size_bytes` of FILLER, as one message for each of `subjects` new ones."""
        payload = b"x" * (size_bytes // subjects)
        at_once = min(max(_IN_FLIGHT_BYTES // (len(payload) + 1), 1), 1000)
        first, self._filled = self._filled, self._filled + subjects
        with closing(Connection(self.nats_server.url, _TIMEOUT_S)) as connection:
            for start in range(first, self._filled, at_once):
                numbers = range(start, min(start + at_once, self._filled))
                for number in numbers:
                    connection.publish(
                        f"{self.deployment.stream}.{FILLER}.insert.{number}", payload
                    )
                for _ in numbers:
                    answer = connection.receive().payload
                    assert b'"error"' not in answer, answer

    def restart_nats(self):
        """Restart nats-server, and return a count of what it reads once it has the stream again.

        A running connector reconnects a moment later, which is counted.
        """
        self.nats_server.stop(_TIMEOUT_S)
        self.nats_server = self._start_nats(port=self.nats_server.port)
        self._info()  # "Server is ready" comes after the recovery of the streams
        return Reads(self.nats_server.pid)

    @contextmanager
    def cold_caches(self):
        """Restart nats-server, and count what it reads until the end of the block."""
        reads = self.restart_nats()
        yield reads
        reads.stop()

    def _info(self):
        return ask_jetstream(self.nats_server.url, f"STREAM.INFO.{self.deployment.stream}")


@contextmanager
def aged_stream(
    mongod,
    folder,
    *,
    markers=Markers.LEFT_BEHIND,
    size_bytes=200_000_000,
    version=None,
    nats_config="",
    **settings,
):
    """Build an aged stream with cold caches in `folder`; remove its data afterwards.

    QUIET, SPARSE and BUSY each get the documents with the ids 0, 1 and 2 before the bulk. SPARSE
    gets the id 3 after it, which stays unpublished in MongoDB until a connector runs. `version` is
    one of OLD_SERVERS, and `settings` are the connectors'.
    """
    data_dir = folder / "aged-nats"
    with ExitStack() as cleanup:

        def start_nats(port=0):
            program = version and old_nats_server(version)
            # Go's garbage collector frees the server's cached blocks at random times. The server
            # would then read them again, which adds up to half to a count of its reads.
            with patch.dict(os.environ, GOGC="off", GOMEMLIMIT="1GiB"):
                server = start_nats_server(
                    data_dir, port=port, extra_config=nats_config, program=program
                )
            cleanup.callback(server.kill)
            return server

        cleanup.callback(shutil.rmtree, data_dir, ignore_errors=True)
        nats_server = start_nats()
        deployment = Deployment(
            mongo_uri=mongod.uri,
            nats_url=nats_server.url,
            collections=COLLECTIONS,
            settings={"NATS_STREAM_MAX_AGE": "7d", **settings},
            folder=folder,
        )
        aged = AgedStream(deployment, start_nats, nats_server)
        cleanup.callback(deployment.client.close)
        cleanup.callback(deployment.client.drop_database, deployment.database)
        with ExitStack() as connectors:  # stop them before the servers that were started later
            connectors.callback(deployment.kill)
            _fill(aged, markers, size_bytes)
            yield aged


def create_quickly_aging_stream(deployment):
    """Create a stream whose caches a restart empties, and which `mnc` gives its retention.

    At its start, nats-server reads all messages that are younger than the duplicate window. And
    `mnc` only applies NATS_STREAM_MAX_AGE to a stream with its own description.
    """
    url, stream = deployment.nats_url, deployment.stream
    create_stream(url, stream, duplicate_window_s=DUPLICATE_WINDOW_S)
    change_stream(url, stream, description=new_config(stream, ()).description)


def _fill(aged, markers, size_bytes):
    deployment = aged.deployment
    create_quickly_aging_stream(deployment)
    aged.start()
    for collection in (QUIET, SPARSE, BUSY):
        aged.insert(collection, *({"_id": number} for number in range(3)))
    if markers is not Markers.KEPT_UP:
        aged.stop()
    aged.grow(size_bytes, subjects=SUBJECTS)
    if markers is Markers.KEPT_UP:
        aged.insert(SPARSE, {"_id": 3})
    else:
        deployment.db[SPARSE].insert_one({"_id": 3})
    aged.restart_nats()
