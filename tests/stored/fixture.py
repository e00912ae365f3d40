"""Save what an installation has stored as a fixture, and restore it on new servers.

| File | Content |
| --- | --- |
| `fixture.json` | the commits and servers that wrote it, the settings, and a follower's offset |
| `mnc.toml` | the sections of the collections |
| `checkpoints.json` | the checkpoint collection |
| `oplog.json` | the application's writes, from which the collections are restored |
| `postgres.sql` | the sink's tables, if the commit has a sink |
| `folders.tar.gz` | JetStream's store, and the Raft folder of each instance |
| `jetstream.json` | the streams, consumers and messages in that store, only for people to read |

A resume token is only valid in the oplog that it came from, and an offset names the times at which
a stream and a message were stored. So a fixture keeps the original oplog entries and JetStream's
own files, instead of writing the same documents and messages again.
"""

import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from bson import json_util
from pymongo import MongoClient
from tests.stored.installation import COLLECTIONS, DATABASE, STREAM
from tests.support.jetstream import read_messages
from tests.support.servers import mongodb_program

from mnc.commands.embedded.servers import start_mongod

FIXTURES = Path(__file__).with_name("fixtures")

CHECKPOINTS = "cs_resume_tokens"

_FOLDERS = "folders.tar.gz"
_EXACT = json_util.CANONICAL_JSON_OPTIONS
_OPERATION_FIELDS = ("op", "ns", "ui", "o", "o2")
_SESSION_FIELDS = ("lsid", "txnNumber", "stmtId", "prevOpTime")

# --- saving --------------------------------------------------------------------------------------


def save(installation, folder, description, postgres_url):
    """Write a fixture into `folder`. The programs must have ended; this stops nats-server."""
    folder.mkdir(parents=True)
    (folder / "fixture.json").write_text(json.dumps(description, indent=2) + "\n")
    shutil.copy(installation.folder / "mnc.toml", folder)
    _write_lines(folder / "checkpoints.json", installation.db[CHECKPOINTS].find())
    _write_lines(folder / "oplog.json", _oplog_entries(installation.mongo))
    _write_lines(folder / "jetstream.json", _jetstream_contents(installation), exact=False)
    if postgres_url:
        (folder / "postgres.sql").write_text(_dump(postgres_url))
    installation.nats.stop()
    with tarfile.open(folder / _FOLDERS, "w:gz") as archive:
        for name in ("nats/jetstream", "raft"):
            archive.add(installation.folder / name, name)


def _write_lines(path, values, *, exact=True):
    """Write a JSON array with one element in each line."""
    lines = (json_util.dumps(it, json_options=_EXACT) if exact else json.dumps(it) for it in values)
    path.write_text("[\n" + ",\n".join(lines) + "\n]\n")


def _oplog_entries(mongo):
    """Return the oplog's first entry, the application's writes, and its commands."""
    first, *others = mongo.local["oplog.rs"].find()
    names = {f"{DATABASE}.{name}" for name in COLLECTIONS}
    commands = {"create", "renameCollection"}
    kept = [
        {name: value for name, value in it.items() if name not in _SESSION_FIELDS}
        for it in others
        if it["ns"] in names or (it["ns"] == f"{DATABASE}.$cmd" and commands & it["o"].keys())
    ]
    return [first, *kept]


def _jetstream_contents(installation):
    for stream in installation.jetstream("STREAM.LIST")["streams"]:
        name = stream["config"]["name"]
        yield {"stream": name, "config": stream["config"]}
        for it in installation.jetstream(f"CONSUMER.LIST.{name}")["consumers"]:
            if not it["config"].get("mem_storage"):
                yield {"consumer": it["name"], "ack_floor": it["ack_floor"], "config": it["config"]}
        for it in read_messages(installation.nats.url, name):
            text = it.payload.decode(errors="replace")
            if it.subject.startswith(f"{STREAM}.") or ".C." in it.subject:  # an event or a chunk
                text = f"({len(it.payload)} bytes)"
            yield {"seq": it.stream_seq, "subject": it.subject, **it.headers, "payload": text}


def _dump(postgres_url):
    command = ["pg_dump", "--inserts", "--no-owner", "--no-privileges", postgres_url]
    dump = subprocess.check_output(command, text=True)
    return re.sub(r"(?m)^(--.*|SET .*|SELECT pg_catalog.*|\\.*|)\n", "", dump)


# --- restoring -----------------------------------------------------------------------------------


def read_description(fixture):
    return json.loads((fixture / "fixture.json").read_text())


def read_oplog(fixture):
    return json_util.loads((fixture / "oplog.json").read_text(), json_options=_EXACT)


def restore(fixture, folder):
    """Fill the folder of an `Installation` whose servers haven't started."""
    shutil.copy(fixture / "mnc.toml", folder)
    subprocess.run(["tar", "--extract", "--file", fixture / _FOLDERS], cwd=folder, check=True)
    # Only a standalone server lets a client write the oplog.
    mongod = start_mongod(folder / "mongodb", program=mongodb_program(), repl_set=None)
    with mongod.killed_after_error(), MongoClient(mongod.uri) as mongo:
        entries = read_oplog(fixture)
        for entry in entries[1:]:
            operation = {name: entry[name] for name in entry if name in _OPERATION_FIELDS}
            mongo.admin.command("applyOps", [operation])
        checkpoints = (fixture / "checkpoints.json").read_text()
        mongo[DATABASE][CHECKPOINTS].insert_many(json_util.loads(checkpoints, json_options=_EXACT))
        oplog = mongo.local.create_collection("oplog.rs", capped=True, size=64 * 2**20)
        # The new replica set counts its election terms from the start.
        oplog.insert_many({name: it[name] for name in it if name != "t"} for it in entries)
    mongod.stop()
