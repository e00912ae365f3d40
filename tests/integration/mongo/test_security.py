"""MongoDB authentication, privileges and TLS, on a real server that enforces them."""

import json
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio
from cryptography.x509 import load_pem_x509_certificate
from pymongo import MongoClient
from tests.contract.sources import read_after
from tests.integration.checking import run_check
from tests.support import lookups
from tests.support.credentials import Authority, Certificates
from tests.support.guarded import DATABASE, SECRET, GuardedMongod, guarded_mongod
from tests.support.waiting import wait_until

from mnc.config import load_settings
from mnc.config.change_streams import CaptureOptions
from mnc.errors import ConfigError, SourceError, SourceUnavailableError
from mnc.model import Epoch, Namespace, StreamSeq
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.changes.cursor import ChangeCursor
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.pymongo_internals import liveness
from mnc.position.model import LaneProgress, Position

pytestmark = pytest.mark.own_topology

_TIMEOUT_S = 60

_NOTICED_S = 30.0
"""The time allowed for reporting an unresponsive server. A rejection is reported at once."""

_WAITED_S = 45.0
"""The time allowed for noticing an operator's fix. A connector retries at least every 30 s."""

_USERS = Namespace(database=DATABASE, collection="users")


@dataclass(frozen=True, slots=True, kw_only=True)
class Secured:
    """A mongod that demands TLS and a login."""

    server: GuardedMongod
    authority: Authority
    client: Certificates
    """The client certificate of a MongoDB user."""
    folder: Path

    @property
    def trust(self):
        """The options of a connection string with which a client trusts the server."""
        return f"tls=true&tlsCAFile={self.authority.path}"

    def uri_of(self, user, *, password=f"{SECRET}@home"):
        return self.server.uri_of(user, password=password, options=f"&{self.trust}")

    @property
    def root_uri(self):
        """The connection string of `root`, without a database."""
        return f"{self.server.uri}&{self.trust}"

    def certificate_login(self, certificates):
        shown = certificates.in_one_file()
        login = f"authMechanism=MONGODB-X509&tlsCertificateKeyFile={shown}"
        return f"mongodb://127.0.0.1:{self.server.port}/{DATABASE}?{login}&{self.trust}"


def subject_of(certificates):
    return load_pem_x509_certificate(certificates.cert.read_bytes()).subject.rfc4514_string()


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    authority = Authority(folder / "authority")
    client = authority.issue("mnc@test")
    args = (
        *("--tlsMode", "requireTLS", "--tlsCAFile", str(authority.path)),
        *("--tlsCertificateKeyFile", str(authority.issue("127.0.0.1").in_one_file())),
        "--tlsAllowConnectionsWithoutCertificates",
    )
    with guarded_mongod(
        folder / "mongod",
        *args,
        subjects=[subject_of(client)],
        tls=f"&tls=true&tlsCAFile={authority.path}",
    ) as server:
        yield Secured(server=server, authority=authority, client=client, folder=folder)


_OF_APPLICATIONS = (
    "&readPreference=secondary&readConcernLevel=local&w=0&retryWrites=false&timeoutMS=1"
    "&socketTimeoutMS=1&maxStalenessSeconds=90&compressors=snappy,zlib"
)
"""Options that a connection string may have if it was copied from an application."""

_LOGINS = {
    "SCRAM": lambda it: it.uri_of("writer"),
    "SCRAM-SHA-1": lambda it: it.uri_of("writer") + "&authMechanism=SCRAM-SHA-1",
    "another database": lambda it: it.uri_of("root") + "&authSource=admin",
    "certificate": lambda it: it.certificate_login(it.client),
    "several hosts": lambda it: it.uri_of("writer").replace("127", "127.0.0.1:1,127", 1),
    "application": lambda it: it.uri_of("writer") + _OF_APPLICATIONS,
}


@pytest.mark.parametrize("login", _LOGINS)
async def test_each_kind_of_login_can_open_a_change_stream_and_store_a_checkpoint(
    secured, tmp_path, login
):
    """The server requires TLS, and the connection string is read from MONGO_URI_FILE."""
    (tmp_path / "uri").write_text(_LOGINS[login](secured) + "\n")
    variables = {"MONGO_WATCH_COLLECTIONS": "users", "MONGO_URI_FILE": str(tmp_path / "uri")}
    with trio.fail_after(_TIMEOUT_S):
        uri = load_settings(variables).mongo_uri.get_secret_value()
        connection = MongoConnection(uri, app_name="test")
        token = await MongoChangeSource(connection, options=CaptureOptions()).current_token()
        store = MongoCheckpointStore(connection, collection="tokens", stream_of=lambda _: login)
        first = LaneProgress(
            position=Position(token=token, epoch=Epoch(0)), stream_seq=StreamSeq(0)
        )
        await store.create(_USERS, first)
        assert (await store.load(_USERS)).progress == first
        await connection.close()


@pytest.mark.sample
async def test_minimal_privileges_suffice_to_look_up_updated_documents_in_bulk(secured):
    """A MongoDB user with minimal privileges gets bulk lookups, except on clustered collections.

    In a bulk lookup, mnc fetches the full documents for many update events with one `$in` query. On
    a clustered collection, that query would be a full scan, so mnc leaves the lookup to MongoDB.
    mnc must recognize such a collection without the `listCollections` privilege.
    """
    uri = secured.uri_of("minimal")
    with MongoClient(secured.root_uri) as client:
        db, names = client[DATABASE], ["plain", "collated", "clustered"]
        db.create_collection("collated", collation={"locale": "en", "strength": 2})
        db.create_collection("clustered", clusteredIndex={"key": {"_id": 1}, "unique": True})
        for name in names:
            db[name].insert_many([{"_id": "a"}, {"_id": "b"}])
        start = lookups.now(db)
        for name in names:
            db[name].update_many({}, {"$set": {"seen": True}})
        indexed = await lookups.compare(uri, db, ["plain", "collated"], start, count=4)
        clustered = await lookups.compare(uri, db, ["clustered"], start, count=2)
    assert {it.get("find") for it in indexed.queries} == {"plain", "collated"}
    assert not clustered.queries


async def test_minimal_privileges_suffice_for_mongo_query(secured):
    """The MONGO_QUERY filter uses a collection's collation even if `listCollections` is denied.

    In a case-insensitive collection, a filter for the id "b" must match the document "B".
    """
    environ = {"MONGO_URI": secured.uri_of("minimal"), "MONGO_WATCH_COLLECTIONS": "queried"}
    connection = MongoConnection.of(load_settings(environ), app_name="mnc")
    source = MongoChangeSource(connection, options=CaptureOptions(query='{"_id": "b"}'))
    start = await source.current_token()
    with MongoClient(secured.root_uri) as client:
        client[DATABASE].create_collection("queried", collation={"locale": "en", "strength": 2})
        client[DATABASE].queried.insert_many([{"_id": "A"}, {"_id": "B"}])
    (found,) = await read_after(source, ["queried"], start, count=1)
    await connection.close()
    assert found["documentKey"] == {"_id": "B"}


_UNTRUSTED = "certificate can't be verified; set tlsCAFile in MONGO_URI"

_REFUSED = {
    "password": (
        lambda it: it.uri_of("writer", password=f"{SECRET}-wrong"),
        "rejects the user or the password in MONGO_URI; correct the credentials",
    ),
    "unknown certificate": (
        lambda it: it.certificate_login(it.authority.issue("stranger@test")),
        "no user for the client certificate; create a user",
    ),
    "certificate of another authority": (
        lambda it: it.certificate_login(Authority(it.folder / "clients").issue("mnc@test")),
        "doesn't trust the one that it was given",
    ),
    "untrusted server": (lambda it: it.server.uri_of("writer", options="&tls=true"), _UNTRUSTED),
    "other authority": (
        lambda it: it.uri_of("writer").replace(
            str(it.authority.path), str(Authority(it.folder / "servers").path)
        ),
        _UNTRUSTED,
    ),
    "other host name": (
        lambda it: (
            it.uri_of("writer")
            .replace("127.0.0.1", "localhost")
            .replace("replicaSet=mnc", "directConnection=true")
        ),
        "certificate is for another host; use the name",
    ),
    "no TLS": (
        lambda it: it.server.uri_of("writer"),
        "closes the connection at once; add tls=true",
    ),
    "no login": (lambda it: it.uri_of(""), "requires a login"),
}


@pytest.mark.parametrize(("make", "said"), _REFUSED.values(), ids=_REFUSED)
def test_check_explains_each_login_and_tls_failure(secured, make, said):
    """`mnc check` exits with code 1, reports the specific cause, and prints no password."""
    settings = {"MONGO_URI": make(secured), "NATS_SERVER_URL": "nats://127.0.0.1:1"}
    checked = run_check(settings, "--json", "--timeout", "3")
    assert checked.code == 1
    findings = json.loads(checked.stdout)["findings"]
    assert any(said in f"{it['found']}; {it['remedy']}" for it in findings)


def test_check_explains_a_tls_connection_to_a_server_without_tls(mongod):
    """The finding suggests removing `tls=true` from the connection string."""
    uri = f"{mongod.database_uri(DATABASE)}&tls=true"
    settings = {"MONGO_URI": uri, "NATS_SERVER_URL": "nats://127.0.0.1:1"}
    checked = run_check(settings, "--json", "--timeout", "3")
    assert "remove tls=true" in checked.text("MongoDB", "reachable")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("tls=ture", "tls"),
        ("tlsCaFiel=ca.pem", "tlsCaFiel"),
        ("tls=true&tlsCAFile=/not/there.pem", "file is not readable"),
        (f"tls=true&tlsCAFile={__file__}", "can't be used"),
        ("tls=true&tlsCertificateKeyFile=/not/there.pem", "file is not readable"),
        (f"tls=true&tlsCertificateKeyFile={__file__}", "key"),
    ],
)
def test_invalid_tls_options_in_the_uri_are_configuration_errors(options, said):
    """Misspelt options, which pymongo would ignore, and unusable files fail at startup."""
    uri = f"mongodb://user:{SECRET}@127.0.0.1/{DATABASE}?{options}"
    with pytest.raises(ConfigError) as caught:
        MongoConnection(uri, app_name="test")
    assert caught.value.setting == "MONGO_URI"
    assert said in str(caught.value)
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize(
    ("user", "stream", "tokens", "oplog"),
    [
        ("nobody", "problem", "problem", "unknown"),
        ("reader", "ok", "problem", "unknown"),
        ("minimal", "ok", "ok", "unknown"),
        ("observer", "ok", "ok", "ok"),
    ],
)
def test_check_reports_missing_mongodb_privileges(
    settings, secured, *, user, stream, tokens, oplog
):
    """The operator learns about a missing privilege before the connector fails because of it."""
    checked = run_check({**settings, "MONGO_URI": secured.uri_of(user)}, "--json")
    assert checked.level("MongoDB", "change stream") == stream
    assert checked.level("MongoDB", "resume tokens") == tokens
    assert checked.level("MongoDB", "oplog") == oplog
    assert checked.code == (1 if "problem" in {stream, tokens} else 0)
    if user == "reader":
        assert "lacks insert and update" in checked.text("MongoDB", "resume tokens")


def test_watching_another_database_needs_only_the_read_role_on_it(settings, secured):
    """`mnc` writes only to the database in MONGO_URI, so `mnc check` passes with read access."""
    settings |= {"MONGO_URI": secured.uri_of("two"), "MONGO_WATCH_COLLECTIONS": "users,crm.users"}
    home = {"role": "readWrite", "db": DATABASE}
    with MongoClient(secured.root_uri) as root:
        root["crm"]["users"].insert_one({})
        root[DATABASE].command("createUser", "two", pwd=f"{SECRET}@home", roles=[home])
        refused = run_check(settings, "--json")
        root[DATABASE].command("grantRolesToUser", "two", roles=[{"role": "read", "db": "crm"}])
    assert refused.code == 1
    assert "on database crm: the user in MONGO_URI may not" in refused.text(
        "MongoDB", "change stream"
    )
    granted = run_check(settings, "--json")
    assert granted.code == 0
    assert granted.level("MongoDB", "other databases") == "ok"
    assert "crm.users" in granted.text("MongoDB", "collections")


def test_a_database_glob_needs_read_privileges_on_all_databases(settings, secured):
    """`mnc check` names the missing privileges, and still passes if no glob is used."""
    settings |= {"MONGO_URI": secured.uri_of("all"), "MONGO_WATCH_COLLECTIONS": "users,t_*.users"}
    home = {"role": "readWrite", "db": DATABASE}
    with MongoClient(secured.root_uri) as root:
        root["t_1"]["users"].insert_one({})
        root[DATABASE].command("createUser", "all", pwd=f"{SECRET}@home", roles=[home])
        refused = run_check(settings, "--json")
        single = run_check({**settings, "MONGO_WATCH_COLLECTIONS": "users"}, "--json")
        resource = {"db": "", "collection": ""}
        privilege = {"resource": resource, "actions": ["find", "changeStream"]}
        root.admin.command("createRole", "tenants", privileges=[privilege], roles=[])
        role = {"role": "tenants", "db": "admin"}
        root[DATABASE].command("grantRolesToUser", "all", roles=[role])
    assert refused.code == 1
    said = refused.text("MongoDB", "change stream")
    assert "on the whole deployment: the user in MONGO_URI lacks find or changeStream" in said
    assert "name each database" in said
    assert single.code == 0
    granted = run_check(settings, "--json")
    assert granted.code == 0
    assert "on database shop and the whole deployment" in granted.text("MongoDB", "change stream")
    assert "t_1.users" in granted.text("MongoDB", "collections")


@pytest.mark.short_timers("retries")
def test_a_connector_reports_auth_failures_and_recovers_when_its_user_is_recreated(deploy, secured):
    """Dropping a MongoDB user logs out its connections, so mnc has to replace them."""
    deployment = deploy(MONGO_URI=secured.uri_of("nobody"), MONGO_WATCH_COLLECTIONS="users")
    connector = deployment.start()
    connector.wait_not_ready("may not use the checkpoint collection", timeout_s=_NOTICED_S)
    pages = [connector.get(path) for path in ("/livez", "/health", "/status", "/metrics", "/")]
    assert pages[0].is_success
    assert not any(SECRET in page.text for page in pages)
    assert connector.terminate() == 0
    assert SECRET not in connector.said()

    login = {"pwd": f"{SECRET}@home", "roles": ["minimal"]}
    with MongoClient(secured.root_uri) as client:
        client[DATABASE].command("createUser", "passing", **login)
        connector = deployment.start_ready(MONGO_URI=secured.uri_of("passing"))
        client[DATABASE].command("dropUser", "passing")
        connector.wait_not_ready("rejects the user or the password", timeout_s=_NOTICED_S)
        client[DATABASE].command("createUser", "passing", **login)
        connector.wait_ready(timeout_s=_WAITED_S)
    assert connector.terminate() == 0
    assert "MONGO_URI has none" not in connector.said()
    assert SECRET not in connector.said()


def _wait_stored(deployment, *ids):
    """Wait until the stream has the inserts of exactly these documents, in this order."""

    def stored():
        return [message.subject.rpartition(".")[2] for message in deployment.oracle.everything()]

    wait_until(lambda: stored() == [*ids], timeout_s=_WAITED_S, what=f"{ids} in the stream")


@pytest.mark.setting("MONGO_DATABASE")
def test_a_uri_from_the_mongodb_kubernetes_operator_works_and_can_be_rotated(
    deploy, secured, tmp_path
):
    """The generated URI names the `admin` database, so MONGO_DATABASE selects the real one."""
    secret, config = tmp_path / "uri", tmp_path / "mnc.toml"
    config.write_text('mongo_watch_collections = "users"')
    deployment = deploy(MONGO_URI="", MONGO_WATCH_COLLECTIONS="", MONGO_URI_FILE=str(secret))
    name = deployment.database
    deployment.settings |= {"MONGO_DATABASE": name, "MNC_CONFIG": str(config)}

    def issue(user, *, path):
        root.admin.command(
            "createUser", user, pwd=SECRET, roles=[{"role": "readWrite", "db": name}]
        )
        options = f"&{secured.trust}&maxLifeTimeMS=1800000"
        secret.write_text(
            secured.server.uri_of(user, password=SECRET, database=path, options=options)
        )

    with MongoClient(secured.root_uri) as root:
        issue("spring", path="admin")
        connector = deployment.start_ready()
        root[name].users.insert_one({"_id": "before"})
        _wait_stored(deployment, "before")
        assert root[name].cs_resume_tokens.find_one({"_id.collection": "users"})

        secret.write_text("half of a URI")
        root.admin.command("dropUser", "spring")
        root[name].users.insert_one({"_id": "meanwhile"})
        (logged,) = connector.wait_for_log("mongo.credentials_unusable")
        assert "MONGO_URI_FILE" in logged["error"]
        issue("autumn", path="")
        _wait_stored(deployment, "before", "meanwhile")
        connector.wait_ready()

        config.write_text('mongo_watch_collections = "users,movies"')
        connector.wait_for_log("settings.changed")
        assert deployment.run("pause", "users").returncode == 0
        assert deployment.run("check").returncode == 0
    assert connector.terminate() == 0
    assert len(connector.log("mongo.credentials_reloaded")) == 1
    assert not connector.log("settings.need_restart")
    assert SECRET not in connector.said()


@pytest.mark.parametrize("stale", ["certificate", "authority"])
async def test_renewed_tls_files_are_read_again(secured, tmp_path, stale):
    """cert-manager replaces certificate files in place, while the URI stays the same."""
    other = Authority(tmp_path / "other")
    good = {"certificate": secured.client.in_one_file(), "authority": secured.authority.path}
    bad = {
        "certificate": secured.authority.issue("old@test").in_one_file(),
        "authority": other.path,
    }
    uri = secured.certificate_login(secured.client) + "&serverSelectionTimeoutMS=1000"
    path = tmp_path / "renewed.pem"
    path.write_bytes(bad[stale].read_bytes())
    connection = MongoConnection(uri.replace(str(good[stale]), str(path)), app_name="test")
    with trio.fail_after(_TIMEOUT_S):
        with pytest.raises(SourceError, match="certificate"):
            await connection.check()
        path.write_bytes(good[stale].read_bytes())
        with pytest.raises(SourceUnavailableError, match="credentials have changed"):
            await connection.check()
        await connection.check()
        await connection.close()


def test_a_slow_command_does_not_time_out_for_a_user_with_minimal_privileges(secured, monkeypatch):
    """A user with minimal privileges can see its own commands in `$currentOp`.

    When no reply comes, mnc asks `$currentOp` whether MongoDB is still running the command. If the
    command weren't visible, mnc would close a healthy connection as dead.
    """
    monkeypatch.setattr(liveness, "_SILENCE_S", 0.6)
    connection = MongoConnection(secured.uri_of("minimal"), app_name="mnc")
    with connection.client, closing(ChangeCursor(connection, database=None)) as cursor:
        cursor.open([{"$changeStream": {}}])
        assert not cursor.get_more(1, await_ms=4000).events
