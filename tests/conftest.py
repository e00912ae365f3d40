"""Real servers for the tests: one of each kind per session, and more if a test asks for them.

The fixtures are synchronous, so that they can outlive a test's event loop. Each worker of `pytest
-n` has its own servers. At the end, the servers are killed and their data is discarded.
"""

import gc
import os
import random
import shutil
import signal
import subprocess
from contextlib import ExitStack
from functools import cache
from itertools import cycle
from pathlib import Path
from uuid import uuid4

import pytest
from generate.programs import put_on_path
from hypothesis import HealthCheck, settings
from pymongo import MongoClient
from tests.conformance.harness import client_packages, drivers
from tests.conformance.services import worker_programs
from tests.support.browser import browser, open_tab
from tests.support.folder_times import print_times
from tests.support.logs import unchanged_logging
from tests.support.selection import add_markers, is_in_part, longest_first, marked_servers
from tests.support.servers import (
    FAIL_POINTS,
    RELEASE,
    is_sharded,
    mongodb_program,
    old_nats_server,
)
from tests.support.setting_coverage import add_option, declared_settings, pytest_generate_tests
from tests.support.sharded_cluster import ShardedCluster
from tests.support.soak import SoakReport, soak_cpu

from mnc.commands.embedded import servers as embedded_servers
from mnc.commands.embedded.programs import RELEASES
from mnc.commands.embedded.servers import start_mongod, start_nats_server

__all__ = [
    "browser",
    "client_packages",
    "declared_settings",
    "drivers",
    "marked_servers",
    "open_tab",
    "pytest_generate_tests",
    "soak_cpu",
    "worker_programs",
]

# Generating is slow while the machine is busy with servers, and deadlines would measure that.
settings.register_profile(
    "mnc", deadline=None, suppress_health_check=[HealthCheck.too_slow], max_examples=30
)
settings.register_profile("quick", settings.get_profile("mnc"), max_examples=10)
settings.register_profile("soak", settings.get_profile("mnc"), max_examples=1000)
settings.load_profile("mnc")

put_on_path()


def pytest_addoption(parser):
    """Add `--drop-settings`, and the options for CI and for `.scripts/soak`."""
    add_option(parser)
    parser.addoption("--part", metavar="K/N", help="run the Kth of N equal parts of the tests")
    parser.addoption("--times", action="store_true", help="print the time by folder and by file")
    parser.addoption(
        "--soak-report", type=Path, help="print a line a fault, and write them to this file"
    )


def pytest_report_header():
    """Report which MongoDB the tests run on, unless it is the default."""
    if not any(name.startswith("MNC_TEST_") for name in os.environ):
        return None
    if "/" not in RELEASE and RELEASE not in RELEASES:
        raise pytest.UsageError(f"MNC_TEST_MONGODB: {RELEASE} isn't one of {', '.join(RELEASES)}")
    program = mongodb_program()
    try:
        shown = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    except OSError as error:
        raise pytest.UsageError(f"MNC_TEST_MONGOD: {program} can't be run: {error}") from error
    return f"MongoDB: {shown.stdout.splitlines()[0]}{', behind a mongos' * is_sharded()}"


def pytest_terminal_summary(terminalreporter, config):
    """Say that markers have left tests out, because `pytest -n` doesn't count those."""
    if config.getoption("--times"):
        print_times(terminalreporter)
    if (selected := config.option.markexpr) not in ("", "not (nightly or soak)"):
        terminalreporter.write_line(
            f'Only a selection ran (-m "{selected}"). For the whole suite: .scripts/test --all'
        )


@pytest.fixture(autouse=True)
def loggers():
    """Restore the logging configuration after each test."""
    with unchanged_logging():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Add markers before `-m` selects tests by them, and then order the selected tests."""
    for item in items:
        add_markers(item)
    yield
    if part := config.getoption("--part"):
        items[:] = [item for item in items if is_in_part(item.nodeid, part)]
    items[:] = longest_first(items, getattr(config, "workerinput", {}).get("workercount", 1))


def pytest_collection_finish():
    """Leave thousands of collected tests out of all later garbage collections."""
    gc.freeze()
    gc.enable()


def pytest_configure(config):
    """Create the soak report in the process that gets all results, which isn't a worker of `-n`."""
    gc.disable()  # until the tests are collected
    worker = getattr(config, "workerinput", None)
    if worker is not None:
        _take_own_ports(int(worker["workerid"].removeprefix("gw")), worker["workercount"])
        return
    # A script's background job ignores Ctrl-C, and the programs under test would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    path = config.getoption("--soak-report")
    if path is not None:
        config.pluginmanager.register(SoakReport(path))


def _take_own_ports(number, count):
    """Give each worker its own ports, so that none takes the port of a restarting server."""
    ports = embedded_servers.PORTS[number::count]
    embedded_servers.next_ports = cycle(random.sample(ports, len(ports)))


@pytest.fixture(scope="session")
def mongods(tmp_path_factory):
    """Serve a replica set or, with MNC_TEST_SHARDED, a cluster of each release for the session."""
    with ExitStack() as servers:

        @cache
        def serve(release):
            data_dir = tmp_path_factory.mktemp("mongodb")
            servers.callback(shutil.rmtree, data_dir)
            server = _start_mongodb(data_dir, release=release)
            servers.callback(server.kill)
            return server

        yield serve


def _start_mongodb(folder, *, release=RELEASE, extra_args=(), **options):
    if is_sharded():
        return ShardedCluster(folder, release=release, extra_args=extra_args, **options)
    extra_args = (*FAIL_POINTS, *extra_args)
    return start_mongod(folder, program=mongodb_program(release), extra_args=extra_args, **options)


@pytest.fixture
def mongod(request, mongods):
    """Provide the session's mongod, or one of the release that `on_mongod` selects."""
    return mongods(getattr(request, "param", RELEASE))


@pytest.fixture(scope="session")
def nats_server(tmp_path_factory):
    data_dir = tmp_path_factory.mktemp("nats-server")
    server = start_nats_server(data_dir)
    try:
        yield server
    finally:
        server.kill()
        shutil.rmtree(data_dir)


@pytest.fixture(scope="session")
def old_nats(tmp_path_factory):
    """Provide nats-servers without atomic batches. Each version starts on first use."""
    with ExitStack() as servers:

        @cache
        def serve(version):
            data_dir = tmp_path_factory.mktemp(f"nats-server-{version}")
            servers.callback(shutil.rmtree, data_dir)
            server = start_nats_server(data_dir, program=old_nats_server(version))
            servers.callback(server.kill)
            return server

        yield serve


@pytest.fixture(scope="session")
def mongo_clients():
    with ExitStack() as clients:
        yield cache(lambda uri: clients.enter_context(MongoClient(uri)))


@pytest.fixture
def mongo_client(mongod, mongo_clients):
    return mongo_clients(mongod.uri)


@pytest.fixture
def database(mongo_client):
    name = f"test_{uuid4().hex[:12]}"
    yield name
    mongo_client.drop_database(name)


@pytest.fixture
def stream_name():
    """Return a stream name that no other test uses. A test that creates the stream deletes it."""
    return f"cs_{uuid4().hex[:12]}"


@pytest.fixture
def start_own_mongod(tmp_path):
    """Start servers or sharded clusters that a test may kill or fill; all are killed afterwards."""
    with ExitStack() as servers:

        def start(data_dir=None, *, oplog_size_mb=64, **options):
            folder = data_dir or tmp_path / f"mongodb-{uuid4().hex[:8]}"
            server = _start_mongodb(folder, oplog_size_mb=oplog_size_mb, **options)
            servers.callback(server.kill)
            return server

        yield start


@pytest.fixture
def start_own_nats(tmp_path):
    """Start servers that a test may kill, freeze or fill; all are killed afterwards."""
    with ExitStack() as servers:

        def start(data_dir=None, *, port=0, jetstream=True, extra_config="", version=None):
            server = start_nats_server(
                data_dir or tmp_path / f"nats-{uuid4().hex[:8]}",
                port=port,
                jetstream=jetstream,
                extra_config=extra_config,
                program=None if version is None else old_nats_server(version),
            )
            servers.callback(server.kill)
            return server

        yield start
