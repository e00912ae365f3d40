"""Every program tolerates slow DNS, reports a DNS outage, and can be interrupted in a lookup."""

import signal
import sys

import pytest
from tests.injection.proxy import mongo_uri

from mnc.commands.embedded.servers import free_port

_WITH_RESOLVER = """
import importlib, os, runpy, socket, sys, time
real, program = socket.getaddrinfo, sys.argv.pop(1)

def getaddrinfo(host, *args, **options):
    if str(host).endswith(".test"):
        print("looking up", file=sys.stderr, flush=True)
        time.sleep(float(os.environ["LOOKUP_S"]))
        host = "127.0.0.1"
    return real(host, *args, **options)

socket.getaddrinfo = getaddrinfo
if "DEADLINE_S" in os.environ:
    package = "mnc.support" if program == "mnc" else program
    importlib.import_module(f"{package}.name_lookup")._DEADLINE_S = float(os.environ["DEADLINE_S"])
runpy.run_module(program, run_name="__main__")
"""
"""Runs a program with a stand-in for the system's resolver, so that no query leaves the machine."""


@pytest.fixture
def world(make_world):
    return make_world()


@pytest.fixture
def start(world, mongod, start_process):
    def start_program(command, **env):
        uri = mongo_uri(mongod.port, world.deployment.database)
        settings = world.deployment.settings | world.env | {"MONGO_URI": uri}
        named = {key: it.replace("127.0.0.1", "server.test") for key, it in settings.items()}
        alone = {"RAFT_CLUSTER_SIZE": "1", "HTTP_HOST": "127.0.0.1", "HTTP_PORT": "0"}
        program = [sys.executable, "-B", "-c", _WITH_RESOLVER, *command.split()]
        return start_process(program, named | alone | env)

    return start_program


@pytest.mark.nightly
def test_mnc_and_the_postgres_sink_work_when_dns_lookups_take_five_seconds(world, start):
    world.users.insert_one({})
    port = free_port()
    connector = start("mnc serve", LOOKUP_S="5", HTTP_PORT=str(port))
    start("mnc_postgres users", LOOKUP_S="5")
    commands = [start(it, LOOKUP_S="5") for it in ("mnc preview", "mnc dead-letters")]
    connector.wait_for("service.started")
    start(f"mnc status --json --url http://server.test:{port}", LOOKUP_S="5").wait_for('"ready"')
    world.wait_until_equal()
    assert [it.exit_code() for it in commands] == [0, 0]


def test_mnc_check_and_the_postgres_sink_report_a_dns_outage(world, start):
    """The message blames DNS, and names the setting or server whose host can't be resolved."""
    outage = {"LOOKUP_S": "3600", "DEADLINE_S": "1"}
    check = start("mnc check --timeout 1", **outage)
    sinks = [
        start("mnc_postgres users", **outage),
        start("mnc_postgres users", **outage, NATS_SERVER_URL=world.deployment.nats_url),
    ]
    assert check.exit_code() == 1
    for setting in "hosts of MONGO_URI", "host of NATS_SERVER_URL":
        assert f"DNS doesn't answer, so the {setting}" in check.said
    for sink, server in zip(sinks, ("NATS", "Postgres"), strict=True):
        sink.wait_for("DNS doesn't answer")
        assert f"waiting for {server}" in sink.said


@pytest.mark.parametrize(
    ("command", "code"),
    [("mnc serve", 0), ("mnc check", 130), ("mnc tail", 130), ("mnc_postgres users", 0)],
)
def test_ctrl_c_exits_a_command_during_a_hanging_dns_lookup(start, command, code):
    process = start(command, LOOKUP_S="3600", DEADLINE_S="3600")
    process.wait_for("looking up")
    assert process.exit_code(signal.SIGINT) == code
