"""A deployment under test: a database, a stream, and the connectors between them."""

import json
from contextlib import ExitStack
from urllib.parse import quote
from uuid import uuid4

import pytest
from pymongo import MongoClient
from tests.support.checklist import CHECKLIST
from tests.support.connector import ConnectorProcess
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, create_stream, delete_buckets, last_of_subject
from tests.support.oracle import Oracle
from tests.support.soak import beside_bystanders, note_figures, wants_bystanders
from tests.support.timers import short_timers
from tests.support.two_streams import first_stream, variables_for
from tests.support.waiting import wait_until
from tests.support.writer import Writer

from mnc.model import ResumeToken

COLLECTIONS = ("users", "movies")

TOKENS = "cs_resume_tokens"

DUPLICATE_WINDOW_S = 0.1
"""So short that JetStream's deduplication can't hide a duplicate."""

_COMPLETE_S = 60.0
"""How long the stream may take to get all writes; a lane's backoff may take half of that."""

_ON_ONE_STREAM = ("tail", "dead-letters")
"""The commands that only work on the stream in NATS_STREAM_NAME."""


class Deployment:
    """A database, a stream, and connectors. One connector must be ready before the first write."""

    def __init__(self, *, mongo_uri, nats_url, collections, settings, folder):
        name = uuid4().hex[:12]
        self.mongo_uri = mongo_uri
        self.nats_url = nats_url
        self.database = f"test_{name}"
        self.stream = f"cs_{name}"
        self.collections = collections
        scheme_and_host, _, options = mongo_uri.partition("/?")
        self.settings = {
            "MONGO_URI": f"{scheme_and_host}/{self.database}?{options}",
            "MONGO_WATCH_COLLECTIONS": ",".join(map(self.key, collections)),
            "MONGO_RESUME_TOKENS_COLLECTION": TOKENS,
            "NATS_SERVER_URL": nats_url,
            "NATS_STREAM_NAME": self.stream,
            **settings,
        }
        self.reports = []
        """The oracle's final reports, for the soak test's figures."""
        self._folder = folder
        self._connectors = []
        self.client = MongoClient(mongo_uri)
        self.oracle = self.new_oracle()

    @property
    def db(self):
        return self.client[self.database]

    def key(self, collection):
        """Return a collection's name in settings and subjects; with a dot, it has the database."""
        return f"{self.database}.{collection}" if "." in collection else collection

    def start(self, *, command=None, **settings):
        """Start a connector; `settings` apply only to this process."""
        connector = ConnectorProcess(
            {**self.settings, **settings},
            log_path=self._folder / f"{self.database}-{len(self._connectors)}.log",
            command=command,
        )
        self._connectors.append(connector)
        return connector

    def start_ready(self, **settings):
        connector = self.start(**settings)
        connector.wait_ready()
        return connector

    def run(self, *command, timeout_s=60):
        """Run another `mnc` command with the connectors' settings.

        If `self.stream` is the second stream, a command for one stream is pointed at it.
        """
        environ = dict(self.settings)
        is_second = environ.get("NATS_STREAM_NAME") == first_stream(self.stream)
        if is_second and command[0] in _ON_ONE_STREAM:
            environ["NATS_STREAM_NAME"] = self.stream
        return run_mnc(*command, env=environ, timeout_s=timeout_s)

    def writer(self, *, seed, pause_s=0.003, collections=None):
        """Return a writer for `collections`; by default, for those of the deployment."""
        names = collections or self.collections
        return Writer(self.mongo_uri, self.database, names, seed=seed, pause_s=pause_s)

    def checkpoint_document(self, collection):
        return self.db[TOKENS].find_one(
            {"_id.database": self.database, "_id.collection": collection}
        )

    def marker_token(self, collection):
        name = quote(self.key(collection), safe="-_@").replace(".", "%2E").replace("~", "%7E")
        subject = f"{self.stream}_position.{name}"
        marker = last_of_subject(self.nats_url, self.stream, subject)
        return None if marker is None else str(json.loads(marker.payload)["token"])

    def finish(self, events, *, dead_letters=0):
        """Assert that the stream has exactly this many events, and stop the connectors.

        `dead_letters` of the events must be dead letters. Each connector must exit cleanly, and the
        checkpoints must have caught up with the stream.
        """
        report = self.oracle.report(timeout_s=_COMPLETE_S)
        assert report.is_exact, report
        running = [connector for connector in self._connectors if connector.is_alive]
        if running:  # the last one may have just started, and would exit without some of its lanes
            wait_until(
                lambda: self._have_lanes(running), timeout_s=_COMPLETE_S, what="a lane for each"
            )
        for connector in running:
            assert connector.terminate() == 0
        report = self.oracle.report()
        self.reports.append(report)
        assert report.is_exact, report
        assert report.expected in (range(events, events + 1) if isinstance(events, int) else events)
        assert self.oracle.count_dead_letters() == dead_letters
        for collection in self.collections:
            marker, document = self.marker_token(collection), self.checkpoint_document(collection)
            assert marker is None or ResumeToken(document["token"]) >= ResumeToken(marker), (
                f"the checkpoint {document} is behind the marker at {marker}"
            )

    def _have_lanes(self, running):
        """Return whether each collection has a lane in one of the `running` connectors."""
        captured = {
            lane["collection"]
            for connector in running
            for lane in connector.collections()
            if lane["state"] in ("capturing", "copying")
        }
        return captured >= {f"{self.database}.{name}" for name in self.collections}

    def expect_from_now(self):
        """Make the oracle expect only what is written from now on."""
        self.oracle = self.new_oracle()

    def new_oracle(self, **others):
        """Return an oracle for what is written from now on; `others` override its arguments."""
        own = {"database": self.database, "collections": self.collections, "stream": self.stream}
        return Oracle(mongo_uri=self.mongo_uri, nats_url=self.nats_url, **own | others)

    def kill(self):
        for connector in self._connectors:
            connector.kill()


@pytest.fixture
def deploy(request, tmp_path, start_own_mongod, start_own_nats):
    """Make deployments on the session's servers, or on a test's own; they are gone afterwards.

    `settings` are the connectors', by their names. The stream exists already, with a duplicate
    window of DUPLICATE_WINDOW_S and this `retention`. If `make_stream` is False, mnc creates it, so
    a test that kills instances passes `CHECKLIST.settings`. In the soak test, the deployments of
    fault tests get `bystanders`. With `has_two_streams`, the deployment's stream is the second one.
    """
    del start_own_mongod, start_own_nats  # requested so that their servers outlive deployments
    deployments = []
    with ExitStack() as cleanup:

        def make(
            *,
            mongod=None,
            nats_server=None,
            collections=COLLECTIONS,
            make_stream=True,
            has_two_streams=False,
            retention=CHECKLIST,
            **settings,
        ):
            source = mongod or request.getfixturevalue("mongod")
            sink = nats_server or request.getfixturevalue("nats_server")
            deployment = Deployment(
                mongo_uri=source.uri,
                nats_url=sink.url,
                collections=collections,
                settings=short_timers(request.node) | settings,
                folder=tmp_path,
            )
            deployments.append(deployment)
            streams = [deployment.stream]
            if has_two_streams:
                own = settings.keys() & {"MNC_CONFIG", "NATS_STREAM_NAME"}
                assert not own, f"a test that sets {own} needs the marker `one_stream`"
                deployment.settings |= variables_for(deployment.stream, tmp_path)
                streams.append(first_stream(deployment.stream))
            cleanup.callback(deployment.client.close)
            if mongod is None:
                cleanup.callback(deployment.client.drop_database, deployment.database)
            if nats_server is None:
                cleanup.callback(delete_buckets, sink.url)
                for stream in streams:
                    cleanup.callback(ask_jetstream, sink.url, f"STREAM.DELETE.{stream}")
            cleanup.callback(deployment.kill)
            for stream in streams if make_stream else ():
                create_stream(
                    sink.url, stream, duplicate_window_s=DUPLICATE_WINDOW_S, retention=retention
                )
            if collections and wants_bystanders(request.node):
                cleanup.enter_context(beside_bystanders(request.node, deployment, tmp_path))
            return deployment

        yield make
    note_figures(request.node, [report for each in deployments for report in each.reports])
