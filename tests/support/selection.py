"""Derive the markers by which the scripts select tests, and start the long tests first.

| Marker | A test gets it if | It runs in |
| --- | --- | --- |
| `slow` | it runs whole programs and isn't a `sample`, or has a seed above 0 | `test --slow` |
| `smoke` | its path is in `tests/smoke.txt`, and it isn't `slow` | `test` |
| `mongodb` | it has a MongoDB fixture, and its subject involves MongoDB | `test_on mongodb` |
| `sharded` | it has `mongodb`, and not `own_topology` | `test_on sharded` |
| `nats` | it has a fixture with the current nats-server | `test_on nats-server` |

A test that starts MongoDB without those fixtures declares `own_topology`. A test that only requests
a fixture while it runs declares `mongodb` or `nats`; `marked_servers` fails the test otherwise.
"""

import re
from collections import defaultdict
from fnmatch import fnmatch
from functools import cache
from glob import escape
from itertools import chain, islice
from pathlib import Path
from zlib import crc32

import pytest
from tests.support.servers import is_sharded

_TESTS = Path(__file__).parents[1]

SMOKE_PATHS = re.findall(r"^tests/(.+)", (_TESTS / "smoke.txt").read_text(), re.MULTILINE)
_SMOKE = tuple(it if it.endswith(".py") else f"{it}/*" for it in SMOKE_PATHS)

_MONGODB_FIXTURES = {"mongods", "start_own_mongod"}
_NATS_FIXTURES = {"nats_server", "start_own_nats", "denying_nats"}

_ON_SERVERS = ("contract/*", "faults/*", "integration/*")
_SAMPLED = ("faults/*", "integration/*")

_ANY_MONGODB_WILL_DO = (
    *("integration/clients/*", "integration/cluster/*", "integration/nats/*", "integration/sink/*"),
    *("*/test_aged_commands.py", "*/test_interface.py", "*/test_notices.py", "*/test_web_ui*"),
    *("faults/test_broker*", "faults/test_nats*", "faults/test_old_servers.py"),
    *("faults/test_clients*", "faults/test_sink.py", "faults/test_cluster*"),
    *("faults/test_memory.py", "faults/test_upgrade.py", "faults/drill/*"),
    "faults/test_mongo_upgrade.py",  # it chooses its own versions
)
"""Tests for which MongoDB is only a source of events, so another version would show nothing new."""

_SAMPLED_BEHIND_MONGOS = (
    *("*/test_change_stream.py", "*/test_checkpoints.py", "*/test_discovery_source.py"),
    *("*/test_documents.py", "*/test_oplog_size.py", "*/test_update_lookup.py"),
)
"""Behind a mongos, each event waits for all shards, so the other contract tests count as `slow`."""

_LONGEST = (
    "deploy/test_image.py",
    "faults/test_broker_limits.py",
    "faults/test_nats_stalled_bucket.py",
    "faults/test_replica_set.py",
    "faults/test_upgrade.py",
)
"""Files whose tests take minutes."""


def parameters_of(item):
    return item.callspec.params if hasattr(item, "callspec") else {}


@cache
def _is_in(path, patterns):
    return any(fnmatch(path, f"{escape(str(_TESTS))}/{pattern}") for pattern in patterns)


def add_markers(item):
    """Give a test the markers in the table above."""
    has = {marker.name for marker in item.iter_markers()}
    derived = _servers_of(item, item.fixturenames)
    if "own_topology" in has:
        derived.add("mongodb")
    elif "mongodb" in has | derived:
        derived.add("sharded")
    if "sample" not in has if _is_in(item.path, _SAMPLED) else parameters_of(item).get("seed"):
        derived.add("slow")
    is_contract = _is_in(item.path, ("contract/*",))
    if is_sharded() and is_contract and not _is_in(item.path, _SAMPLED_BEHIND_MONGOS):
        derived.add("slow")
    if _is_in(item.path, _SMOKE) and "slow" not in has | derived:
        derived.add("smoke")
    for name in derived - has:
        item.add_marker(name)


def _servers_of(item, fixtures):
    """Return the markers of the servers on which a test with these fixtures depends."""
    servers = set()
    if _is_in(item.path, _ON_SERVERS):
        if _MONGODB_FIXTURES & {*fixtures} and not _is_in(item.path, _ANY_MONGODB_WILL_DO):
            servers.add("mongodb")
        if _NATS_FIXTURES & {*fixtures} and "fake-server" not in parameters_of(item).values():
            servers.add("nats")
    return servers


@pytest.fixture(autouse=True)
def marked_servers(request):
    """Fail a test that has used a server without its marker, and so would miss other versions."""
    yield
    for name in _servers_of(request.node, request.fixturenames):
        assert request.node.get_closest_marker(name), f"add @pytest.mark.{name} to this test"


def is_in_part(test_id, part):
    """Return whether a test belongs to a part such as `2/6`. Each test is in exactly one part."""
    number, count = map(int, part.split("/"))
    return crc32(test_id.encode()) % count + 1 == number


def longest_first(items, workers):
    """Order tests so that each worker of `--dist worksteal` begins with its share of the long ones.

    Each worker gets an equal run of consecutive tests, and then steals from the others' ends.
    """
    by_file, short = defaultdict(list), []
    for item in items:
        is_long = _is_in(item.path, (*_SAMPLED, "deploy/*"))
        (by_file[item.path] if is_long else short).append(item)
    files = sorted(by_file, key=lambda path: not _is_in(path, _LONGEST))
    longest = [by_file[path] for path in files[:workers]]
    others = iter([item for path in files[workers:] for item in by_file[path]])
    shorts, ordered = iter(short), []
    for number in range(workers):
        share = [*longest[number]] if number < len(longest) else []
        share += islice(others, max((len(items) - len(short)) // workers - len(share), 0))
        size = (len(items) - len(ordered)) // (workers - number)
        ordered += [*share, *islice(chain(shorts, others), max(size - len(share), 0))]
    return ordered
