"""Record a fixture: run a commit on real servers, kill it, and save what it has stored.

    python -m tests.stored.record 0.7.0 COMMIT

The commit runs with the packages of this environment. If a release stores a new kind of data,
extend the scenario here and the checks in `test_fixtures.py`. Earlier fixtures never change.

The options are for development builds, the oldest of which also import the package `orjson`.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.stored.fixture import CHECKPOINTS, FIXTURES, save
from tests.stored.installation import (
    COLLECTIONS,
    MAX_PAYLOAD_BYTES,
    STREAM,
    TIMEOUT_S,
    Installation,
)
from tests.support.jetstream import last_of_subject
from tests.support.postgres import running_postgres
from tests.support.released import released_checkout, released_version
from tests.support.sinks import OPERATIONS, SINK
from tests.support.waiting import wait_until

_SETTINGS = {
    "MONGO_WATCH_COLLECTIONS": ",".join([*COLLECTIONS, "archive_*"]),
    "MONGO_WATCH_OPERATIONS": OPERATIONS,
    "MONGO_RESUME_TOKENS_COLLECTION": CHECKPOINTS,
    "NATS_STREAM_NAME": STREAM,
}

_OF_BUCKET = {
    "buckets-by-section": 'nats_payload = "document"\nnats_kv_bucket = "{collection}"\n',
    "snapshots-by-section": 'mongo_snapshot = "when_needed"\n',
}

_ORDERS = """
[[collections]]
match = "orders"
nats_subject = "{stream}.{collection}.{partition:%d}.{id}.{operation}"
"""

_REVIEWS = """
[[collections]]
match = "reviews"
nats_subject = "{stream}.{collection}.{tenant:org}.{operation}.{id}"
mongo_full_document = "required"
mongo_full_document_before_change = "required"
"""

_MOVIES = 12
_FEATURES = (
    *_OF_BUCKET,
    *("partitions", "follower", "workers", "views", "tenants", "wait", "reported-rename"),
)


class _Scenario:
    """Writes documents, and leaves each part of the installation with unfinished work."""

    def __init__(self, installation, postgres, without):
        self._installation, self._postgres = installation, postgres
        self._features = set(_FEATURES) - set(without)
        self.offset = None

    def begin(self, commit):
        """Publish the first changes with a single instance, and let the consumers handle them."""
        installation, db = self._installation, self._installation.db
        version = released_version(commit)
        for name in COLLECTIONS:
            db.create_collection(name, changeStreamPreAndPostImages={"enabled": name == "reviews"})
        self._write_sections(partitions=2)
        installation.start_instances(1, version)
        installation.wait_for_lanes()
        wait_until(self._has_empty_snapshot, timeout_s=TIMEOUT_S, what="the bucket's snapshot")
        self._insert("users", 1, 2, tags=["a", "b"])
        self._insert("users", 3, text="x" * MAX_PAYLOAD_BYTES)
        self._insert("orders", 1, 2)
        self._insert("movies", *range(1, _MOVIES + 1))
        if "follower" in self._features:
            self.offset = installation.consume("follow", "users", 3, version=version)["offset"]
        if "workers" in self._features:
            installation.consume("work", "users", 3, "mailer", version=version)
            installation.consume("work", "orders", 2, "billing", version=version)
        self._run_sink(commit)
        self._insert("orders", 3)
        assert installation.instances[0].terminate() == 0

    def roll_back(self, commit):
        """Let an older commit update the checkpoint of `reviews` and the sink's position."""
        self._installation.start_instances(1, released_version(commit))
        self._installation.wait_for_lanes()
        self._insert("users", 4)
        self._insert("reviews", 4)
        self._run_sink(commit)
        assert self._installation.instances[0].terminate() == 0

    def end(self, commit):
        """Change the partitions, and kill a cluster during a pause and a snapshot."""
        installation, db = self._installation, self._installation.db
        version = released_version(commit)
        self._write_sections(partitions=4)
        installation.start_instances(3, version)
        installation.wait_for_lanes()
        db.users.update_one({"_id": 1}, {"$set": {"name": "Ada"}})
        self._insert("users", 5)
        self._insert("orders", 5)
        self._insert("reviews", 5)
        if "tenants" in self._features:
            db.reviews.update_one({"_id": 5}, {"$set": {"org": "acme"}})
            installation.wait_for_event("reviews", "update", 5)
        if "reported-rename" in self._features:
            self._rename_an_archive()
        if "wait" in self._features:
            installation.mnc("wait", "--stream-only", version=version)
        wait_until(self._has_current_checkpoint, timeout_s=TIMEOUT_S, what="the checkpoint")
        installation.mnc("pause", "orders", version=version)
        db.orders.insert_one({"_id": 6})
        installation.mnc("snapshot", "movies", "--documents-per-s", "3", version=version)
        installation.wait_for_event("movies", "read", 1)
        for instance in installation.instances:
            instance.kill()
        assert ("read", _MOVIES) not in installation.events("movies"), "too slow; try again"
        db.users.delete_one({"_id": 2})
        for name in COLLECTIONS:
            db[name].insert_one({"_id": 50})

    def _write_sections(self, partitions):
        general, users = "", '[[collections]]\nmatch = "users"\n'
        for feature, settings in _OF_BUCKET.items():
            if feature in self._features:
                users += settings
            else:
                general += settings
        orders = _ORDERS % partitions if "partitions" in self._features else ""
        reviews = _REVIEWS if "tenants" in self._features else ""
        (self._installation.folder / "mnc.toml").write_text(general + users + orders + reviews)

    def _rename_an_archive(self):
        checkpoints = self._installation.db[CHECKPOINTS]
        archive = self._installation.db.create_collection("archive_1")
        wait_until(
            lambda: checkpoints.find_one({"_id.collection": "archive_1"}),
            timeout_s=TIMEOUT_S,
            what="the archive's checkpoint",
        )
        archive.rename("archive_2")
        wait_until(
            lambda: "renamedFrom" in str(checkpoints.find_one({"_id.kind": "losses"})),
            timeout_s=TIMEOUT_S,
            what="the report of the rename",
        )

    def _insert(self, collection, *ids, **fields):
        for key in ids:
            self._installation.db[collection].insert_one({"_id": key, **fields})
        self._installation.wait_for_event(collection, "insert", ids[-1])

    def _has_empty_snapshot(self):
        subject = f"{STREAM}.users.snapshotEnd.>"
        return last_of_subject(self._installation.nats.url, STREAM, subject)

    def _has_current_checkpoint(self):
        marker = last_of_subject(self._installation.nats.url, STREAM, f"{STREAM}_position.reviews")
        checkpoint = self._installation.db[CHECKPOINTS].find_one({"_id.collection": "reviews"})
        return checkpoint["token"] >= json.loads(marker.payload)["token"]

    def _run_sink(self, commit):
        checkout, url = released_checkout(commit), self._postgres.tenant_url()
        has_views = "views" in self._features
        example = checkout / "examples/python/copy_table.py"
        if (checkout / "clients/python/mnc_postgres").exists():
            command = [*SINK, "users", *(["--view-schema=analytics"] if has_views else [])]
        elif example.exists():  # the sink began as an example
            command = [sys.executable, example, self._installation.nats.url, url]
        else:
            return
        sink = self._installation.start_sink(command, url, released_version(commit))
        count = self._installation.db.users.count_documents({})
        wait_until(
            lambda: self._postgres.query("select count(*) from users") == [(count,)],
            timeout_s=TIMEOUT_S,
            what="the sink's rows",
        )
        if has_views:
            query = "table analytics.users__tags"
            wait_until(lambda: self._postgres.query(query), timeout_s=TIMEOUT_S, what="the views")
        sink.kill()


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.stored.record")
    parser.add_argument("name", help="the fixture's folder, such as 0.7.0")
    parser.add_argument("commit")
    parser.add_argument("--rolled-back-to", metavar="COMMIT", help="an older one that takes over")
    parser.add_argument("--without", nargs="+", default=(), choices=_FEATURES, help="what it lacks")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="mnc-") as folder,
        running_postgres() as postgres,
        Installation(Path(folder), _SETTINGS) as installation,
    ):
        installation.start_servers()
        scenario = _Scenario(installation, postgres, options.without)
        scenario.begin(options.commit)
        if options.rolled_back_to:
            scenario.roll_back(options.rolled_back_to)
        scenario.end(options.rolled_back_to or options.commit)
        description = {
            "command": " ".join([parser.prog, *sys.argv[1:]]),
            "mongodb": installation.mongo.server_info()["version"],
            "settings": _SETTINGS,
            "without": options.without,
            "offset": scenario.offset,
        }
        postgres_url = postgres.tenant_url() if postgres.query("table users") else None
        save(installation, FIXTURES / options.name, description, postgres_url)


if __name__ == "__main__":
    main()
