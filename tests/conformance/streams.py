"""The streams on which the clients are tested, each with a NATS server of its own."""

import json

from tests.conformance.harness import nats_config
from tests.support.jetstream import ask_jetstream, change_stream, publish_message, read_messages
from tests.support.waiting import wait_until


class Stream:
    """The stream `cs`, with a NATS server of its own."""

    def __init__(self, start_nats, **permissions_by_user):
        self._start_nats = start_nats
        self._config = nats_config(**permissions_by_user)
        self.nats = start_nats(extra_config=self._config)

    def ask(self, verb, body=None):
        answer = ask_jetstream(self.nats.url, verb, body)
        assert "error" not in answer, answer
        return answer

    def wait_for_next_second(self):
        """Wait until a replacement would have another creation time in the clients' seconds."""
        created = self.ask("STREAM.INFO.cs")["created"]
        whole_second = slice(len("2027-01-01T00:00:00"))

        def has_passed():
            return self.ask("STREAM.INFO.cs")["ts"][whole_second] > created[whole_second]

        wait_until(has_passed, what="the end of the stream's first second")

    def delete(self):
        self.wait_for_next_second()
        self.ask("STREAM.DELETE.cs")

    def restart_nats(self, *, is_crash=True):
        (self.nats.kill if is_crash else self.nats.stop)()
        self.nats = self._start_nats(
            self.nats.data_dir, port=self.nats.port, extra_config=self._config
        )

    def limit(self, **limits):
        change_stream(self.nats.url, "cs", discard="old", duplicate_window=10**8, **limits)

    def events(self, collection="users"):
        messages = read_messages(self.nats.url, "cs")
        return [it for it in messages if it.subject.startswith(f"cs.{collection}.")]

    def wait_expired(self):
        wait_until(lambda: not self.events(), what="the events to expire")

    @property
    def last_seq(self):
        return self.ask("STREAM.INFO.cs")["state"]["last_seq"]


class LinkedStream(Stream):
    """A stream that the connector fills. The marker of `idle` is older than all events."""

    def __init__(self, start_nats, deploy, permissions_by_user=None, **settings):
        super().__init__(start_nats, **permissions_by_user or {})
        self.deployment = deploy(
            nats_server=self.nats,
            collections=["users", "orders", "idle"],
            make_stream=False,
            NATS_STREAM_NAME="cs",
            **settings,
        )
        self.connector = self.deployment.start_ready()
        self.users = self.deployment.db["users"]
        self.insert([0], "idle")

    def insert(self, ids, collection="users", **fields):
        published = self.connector.counted("events_published") + len(ids)
        self.deployment.db[collection].insert_many({"_id": each, **fields} for each in ids)
        wait_until(lambda: self.connector.counted("events_published") >= published, what="events")


class UnlinkedStream(Stream):
    """A stream as mnc fills it without atomic batches: no event links to its predecessor."""

    def __init__(self, start_nats, config=None, **permissions_by_user):
        super().__init__(start_nats, **permissions_by_user)
        self.create(**config or {})

    def create(self, **config):
        subjects = ["cs.>", "cs_position.*"]
        flags = {"allow_msg_ttl": True, "allow_rollup_hdrs": True}
        self.ask("STREAM.CREATE.cs", {"name": "cs", "subjects": subjects, **flags, **config})
        self._mark("idle")

    def insert(self, ids, collection="users"):
        self.publish(*({"_id": each} for each in ids), collection=collection)
        self._mark(collection)

    def publish(self, *documents, collection="users"):
        for document in documents:
            key = {"_id": document["_id"]}
            event = {"operationType": "insert", "documentKey": key, "fullDocument": document}
            subject = f"cs.{collection}.insert.{key['_id']}"
            publish_message(self.nats.url, subject, json.dumps(event).encode())

    def _mark(self, collection):
        headers = {"Nats-Rollup": "sub", "Nats-TTL": "never"}
        publish_message(self.nats.url, f"cs_position.{collection}", b"{}", headers)
