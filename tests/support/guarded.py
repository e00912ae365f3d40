"""A MongoDB server that requires authentication."""

from contextlib import contextmanager
from functools import partial

from pymongo import MongoClient
from tests.support.servers import mongodb_program, start_mongod_alone
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import start_mongod

DATABASE = "shop"

SECRET = "hunter2"  # noqa: S105 - of servers that live for a test
"""A part of every password here that no escaping changes. It must never appear in output."""

_SET_NAME = "mnc"
_START_TIMEOUT_S = 60.0


class GuardedMongod:
    """A single-member replica set with access control.

    The users in DATABASE are `nobody` without privileges, `reader` and `writer` with the built-in
    roles, `minimal` with only the privileges that the connector needs, and `observer` with those
    that `mnc check` can use. `root` has all privileges.
    """

    def __init__(self, start, tls):
        """`start` starts the server, always on the same port."""
        self._start, self._tls = start, tls
        self.process = start()
        self.port = self.process.port

    def wait_until_ready(self):
        with MongoClient(f"{self.uri}{self._tls}") as client:
            # The server has a cluster time only a moment after it becomes the primary.
            wait_until(
                lambda: "operationTime" in client.admin.command("ping"),
                timeout_s=_START_TIMEOUT_S,
                what="the set to have a time",
            )

    def crash_and_restart(self):
        self.process.kill()
        self.process = self._start()
        self.wait_until_ready()

    @property
    def uri(self):
        """The connection string of `root`, without a database."""
        return self.uri_of("root", database="", options="&authSource=admin")

    def uri_of(self, user, *, password=f"{SECRET}@home", database=DATABASE, options=""):
        """Return the connection string of a user; an empty name doesn't log in."""
        login = f"{user}:{password.replace('@', '%40')}@" if user else ""
        where = f"{login}127.0.0.1:{self.port}/{database}"
        return f"mongodb://{where}?replicaSet={_SET_NAME}{options}"


@contextmanager
def guarded_mongod(data_dir, *args, subjects=(), tls="", **options):
    """Run a mongod with these arguments that requires authentication.

    `subjects` are those of the client certificates that get the privileges of `writer`. `tls` has
    the connection string options that clients need because of the arguments. `options` are those
    of `start_mongod`.
    """
    key = data_dir / "key"
    data_dir.mkdir(parents=True)
    key.write_text("c2VjcmV0" * 2)
    key.chmod(0o400)
    # Initiate the replica set and create its users before enabling authentication.
    open_server = start_mongod(data_dir, repl_set=_SET_NAME, program=mongodb_program(), **options)
    try:
        _create_users(open_server.uri, subjects)
    finally:
        open_server.stop()
    args = ("--replSet", _SET_NAME, "--keyFile", str(key), *args)
    start = partial(start_mongod_alone, data_dir, *args, port=open_server.port)
    guarded = GuardedMongod(start, tls)
    try:
        guarded.wait_until_ready()
        yield guarded
    finally:
        guarded.process.kill()


def _create_users(uri, subjects):
    with MongoClient(uri) as client:
        database = client[DATABASE]
        every = {"db": DATABASE, "collection": ""}
        tokens = {"db": DATABASE, "collection": "cs_resume_tokens"}
        database.command(
            "createRole",
            "minimal",
            privileges=[
                {"resource": every, "actions": ["find", "changeStream"]},
                {"resource": tokens, "actions": ["find", "insert", "update"]},
            ],
            roles=[],
        )
        roles = {
            "nobody": [],
            "reader": ["read"],
            "minimal": ["minimal"],
            "writer": ["readWrite"],
            "observer": [
                "readWrite",
                {"role": "clusterMonitor", "db": "admin"},
                {"role": "read", "db": "local"},
            ],
        }
        for user, granted in roles.items():
            database.command("createUser", user, pwd=f"{SECRET}@home", roles=granted)
        database.create_collection("users")
        client.admin.command("createUser", "root", pwd=f"{SECRET}@home", roles=["root"])
        for subject in subjects:
            role = {"role": "readWrite", "db": DATABASE}
            client["$external"].command("createUser", subject, roles=[role])
