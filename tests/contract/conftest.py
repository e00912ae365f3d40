"""Fixtures that run each contract test against both a fake and the real driver."""

import shutil

import pytest
import trio
from tests.contract.discovery_sources import FakeDiscoveryHarness, MongoDiscoveryHarness
from tests.contract.fake_server import serving_fake
from tests.contract.group_registers import FakeRegisterHarness, MongoRegisterHarness
from tests.contract.sources import FakeSourceHarness, MongoHarness
from tests.contract.stores import MongoStoreHarness
from tests.contract.streams import JetStreamHarness
from tests.contract.transports import FakeTransportHarness, NatsTransportHarness
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.support.owned_stream import OwnedStream
from tests.support.selection import parameters_of
from tests.support.servers import DENYING, OLD_SERVERS, login, set_parameter
from tests.support.soak import NIGHTLY

from mnc.commands.embedded.servers import start_nats_server
from mnc.config.change_streams import CaptureOptions
from mnc.encode.subject import StreamSubjects, SubjectTemplate
from mnc.mongo.changes.change_source import MongoChangeSource
from mnc.mongo.connection.client import MongoConnection
from mnc.nats.connection.session import NatsSession

_ACK_TIMEOUT_S = 5.0
_TEST_TIMEOUT_S = 30.0
_DENIED_S = 0.5
"""The timeout for a user with limited permissions, whose denied requests get no reply."""


@pytest.fixture
async def deadline(nursery):
    """Fail a test that hangs."""

    async def expire():
        await trio.sleep(_TEST_TIMEOUT_S)
        raise trio.TooSlowError

    nursery.start_soon(expire)


@pytest.fixture(scope="session")
def fake_server():
    with serving_fake() as server:
        yield server


@pytest.fixture
def nats_server(request, nats_server):
    """Provide the session's nats-server, or the fake one if the test has the parameter for it."""
    is_fake = "fake-server" in parameters_of(request.node).values()
    return request.getfixturevalue("fake_server") if is_fake else nats_server


@pytest.fixture
async def nats_session(nats_server, nursery):
    session = NatsSession([nats_server.url], name="contract")
    await nursery.start(session.run)
    with trio.fail_after(10):
        await session.wait_connected()
    yield session
    nursery.cancel_scope.cancel()


@pytest.fixture
async def jetstream(nats_server, nats_session, stream_name):
    """Provide the real driver for a stream that doesn't exist yet."""
    port = OwnedStream(
        nats_session,
        subjects=StreamSubjects(stream_name),
        ack_timeout_s=_ACK_TIMEOUT_S,
    )
    harness = JetStreamHarness(port, url=nats_server.url, name=stream_name)
    yield harness
    with trio.CancelScope(shield=True):
        await harness.delete()


def subjects_with(stream, template):
    """Return the subjects of a stream whose collections all have this template, or the default."""
    if template is None:
        return StreamSubjects(stream)
    parsed = SubjectTemplate(template)
    return StreamSubjects(stream, [parsed], lambda _: parsed)


@pytest.fixture
async def connect(nursery):
    async def connect_one(url, stream, *, template=None, require_fencing=False):
        session = NatsSession([url], name="contract")
        await nursery.start(session.run)
        with trio.fail_after(10):
            await session.wait_connected()
        return OwnedStream(
            session,
            subjects=subjects_with(stream, template),
            ack_timeout_s=_DENIED_S if "@" in url else _ACK_TIMEOUT_S,  # only a user is denied
            require_fencing=require_fencing,
        )

    return connect_one


@pytest.fixture(scope="session")
def denying_nats(tmp_path_factory):
    """Serve JetStream for the whole session, with a user `mnc` who may not change streams."""
    data_dir = tmp_path_factory.mktemp("denying-nats-server")
    server = start_nats_server(data_dir, extra_config=DENYING)
    try:
        yield server
    finally:
        server.kill()
        shutil.rmtree(data_dir)


async def _old(server, connect, name):
    return JetStreamHarness(await connect(server.url, name), url=server.url, name=name)


async def _unchangeable(server, connect, name):
    port_url = login(server.url, "mnc")
    port = await connect(port_url, name)
    harness = JetStreamHarness(port, url=server.url, name=name, port_url=port_url)
    assert "error" not in await harness.ask(
        "STREAM.CREATE", {"name": name, "subjects": [f"{name}.>"]}
    )
    return harness


_OLDEST, *_LATER = OLD_SERVERS
OLD = (_OLDEST, *(pytest.param(version, marks=NIGHTLY) for version in _LATER))
"""The oldest server, plus the others each night. tests/faults/test_old_servers.py covers all."""


@pytest.fixture(params=OLD)
async def old(request, old_nats, connect, stream_name):
    """Provide the driver on servers without atomic batches. The stream doesn't exist yet."""
    harness = await _old(old_nats(request.param), connect, stream_name)
    yield harness
    with trio.CancelScope(shield=True):
        await harness.delete()


@pytest.fixture
async def unchangeable(denying_nats, connect, stream_name):
    """Provide the driver for an operator's stream, which mnc has no permission to update."""
    harness = await _unchangeable(denying_nats, connect, stream_name)
    yield harness
    with trio.CancelScope(shield=True):
        await harness.delete()


@pytest.fixture(params=[*OLD, None], ids=lambda version: version or "unchangeable")
async def unready(request, old_nats, denying_nats, connect, stream_name):
    """Provide, in turn, each driver whose stream doesn't support atomic batches."""
    if request.param is None:
        harness = await _unchangeable(denying_nats, connect, stream_name)
    else:
        harness = await _old(old_nats(request.param), connect, stream_name)
    yield harness
    with trio.CancelScope(shield=True):
        await harness.delete()


@pytest.fixture
async def unbatched(unready):
    await unready.port.ensure()
    return unready


@pytest.fixture
async def in_memory(jetstream):
    """Return a stream in memory, which gets atomic batches of any size."""
    config = {"subjects": StreamSubjects(jetstream.name).stored, "storage": "memory"}
    await jetstream.ask("STREAM.CREATE", {"name": jetstream.name, "discard": "new", **config})
    return jetstream


def either(fake, real, *, server, on_fake_server=False):
    """Return a fixture that provides a fake, and then the fixture `real`, which needs `server`.

    With `on_fake_server`, the fixture `real` is repeated on the fake nats-server.
    """
    params = ["fake", pytest.param("real", marks=getattr(pytest.mark, server))]

    @pytest.fixture(params=[*params, "fake-server"] if on_fake_server else params)
    def both(request):
        return fake() if request.param == "fake" else request.getfixturevalue(real)

    return both


@pytest.fixture
def nats_transports(nats_server, nursery, deadline):
    return NatsTransportHarness(nats_server.url, nursery)


changes = either(FakeSourceHarness, "mongo", server="mongodb")
discovery = either(FakeDiscoveryHarness, "mongo_discovery", server="mongodb")
stores = either(FakeCheckpointCollection, "mongo_store", server="mongodb")
registers = either(FakeRegisterHarness, "mongo_register", server="mongodb")
transports = either(FakeTransportHarness, "nats_transports", server="nats", on_fake_server=True)


@pytest.fixture
async def mongo_connection(mongod, database):
    connection = MongoConnection(mongod.database_uri(database), app_name="contract")
    yield connection
    with trio.CancelScope(shield=True):
        await connection.close()


@pytest.fixture
def no_table_scans(mongod):
    """Make MongoDB reject queries that use no index, as some operators do."""
    set_parameter(mongod, notablescan=True)
    yield
    set_parameter(mongod, notablescan=False)


@pytest.fixture
def mongo_with(mongo_connection, mongo_client, database):
    """Provide a function that creates a change stream driver with the given capture options."""

    def make(**options):
        source = MongoChangeSource(mongo_connection, options=CaptureOptions(**options))
        return MongoHarness(source, client=mongo_client, database=database)

    return make


@pytest.fixture
async def mongo(mongo_with):
    return mongo_with()


@pytest.fixture
async def mongo_discovery(mongo, mongo_connection):
    return MongoDiscoveryHarness(mongo, mongo_connection)


@pytest.fixture
def mongo_store(mongo_connection):
    return MongoStoreHarness(mongo_connection)


@pytest.fixture
def mongo_register(mongo_connection):
    return MongoRegisterHarness(mongo_connection)
