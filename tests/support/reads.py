"""Find, kill and profile the MongoDB operations with which a connector reads."""

from itertools import chain

from pymongo import MongoClient
from tests.support.servers import mongods_of
from tests.support.waiting import wait_until

_LOOKS = 100
"""How often to poll for the operation without a pause, which takes less than a second."""


def find_read(deployment):
    """Find the operation that reads the connector's change stream.

    The operation must have a cursor, which it lacks while it begins or ends. With many events or a
    busy machine, such an operation exists only briefly, so this polls quickly.
    """

    def find():
        wanted = {
            "appName": "mnc",
            "command.$db": deployment.database,
            "op": "getmore",
            "cursor.cursorId": {"$exists": True},
        }
        # A mongos has operations of its own, and would otherwise return those of the shards.
        local = {"$currentOp": {"allUsers": True, "localOps": True}}
        pipeline = [local, {"$match": wanted}]
        looks = (deployment.client.admin.aggregate(pipeline) for _ in range(_LOOKS))
        return next(chain.from_iterable(looks), None)

    return wait_until(find, timeout_s=10, what="the connector to read") or {}


def kill_cursor(deployment, operation):
    cursor = operation["cursor"]["cursorId"]
    deployment.db.command({"killCursors": "$cmd.aggregate", "cursors": [cursor]})


def kill_operation(deployment, operation):
    """Kill the operation, and with it the cursor."""
    deployment.client.admin.command({"killOp": 1, "op": operation["opid"]})


def note_operations(server, database, **options):
    """Let MongoDB's profiler record all operations, or those of `filter`, up to a megabyte."""
    for each in _databases(server, database):
        each.command("profile", 2, **options)


def noted_operations(server, database):
    """Stop the profiler that `note_operations` has started, and return its records."""
    found = []
    for each in _databases(server, database):
        each.command("profile", 0)
        found += each["system.profile"].find()
    return found


def _databases(server, name):
    """Yield the database on each mongod, because a mongos has no profiler."""
    for mongod in mongods_of(server):
        with MongoClient(mongod.uri) as client:
            yield client[name]
