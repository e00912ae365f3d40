"""A NATS user who has the permissions in the manual, and no others, can use mnc."""

import asyncio
import json
import re

import nats
import pytest
from mnc_client import work
from tests.support.asyncio_loop import run_asyncio
from tests.support.cluster import SIZE, Cluster
from tests.support.jetstream import ask_jetstream, bucket_keys
from tests.support.manual import all_connector_permissions, permissions_block
from tests.support.nats_reader import request
from tests.support.servers import reload
from tests.support.waiting import wait_until

_BLOCKS = all_connector_permissions()

_INBOX_PREFIX = "_INBOX_mnc.of-shop"

# The tests connect as the user `operator`, who has all permissions.
_CONFIG = """
max_payload: 100000
accounts: {{
  A: {{
    jetstream: enabled
    users: [
      {{user: operator, password: operator}}
      {{user: mnc, password: mnc, permissions: {{publish: [{publish}], subscribe: [{subscribe}]}}}}
    ]
  }}
}}
no_auth_user: operator
"""


def _permit(server, deployment, *uses, bucket=""):
    """Grant the user mnc only the permissions that the manual lists for these uses."""
    permitted = {}
    for verb in ("publish", "subscribe"):
        lists = re.findall(rf"^  {verb}: \[\n(.+?)^  \]", _BLOCKS, re.DOTALL | re.MULTILINE)
        by_use = dict(re.findall(r"# (.+)\n([^#]+)", "".join(lists)))
        subjects = [it for use in uses for it in re.findall('"(.+)"', by_use.get(use, ""))]
        permitted[verb] = (
            json.dumps(subjects)[1:-1]
            .replace("cs", deployment.stream)
            .replace("connector", deployment.stream)  # the name of the cluster
            .replace("_INBOX_mnc", _INBOX_PREFIX)
            .replace("<bucket>", bucket)
        )
    reload(server, _CONFIG.format(**permitted))


@pytest.fixture
def server(start_own_nats):
    """Run a server on which the user mnc may do nothing yet."""
    return start_own_nats(extra_config=_CONFIG.format(publish="", subscribe=""))


_LOGIN = {"NATS_USER": "mnc", "NATS_PASSWORD": "mnc", "NATS_INBOX_PREFIX": _INBOX_PREFIX}


@pytest.fixture
def deployment(deploy, server):
    """Make a deployment that logs in as the user mnc, and makes its stream itself."""
    return deploy(nats_server=server, make_stream=False, **_LOGIN)


_LISTING = "CONSUMER.LIST"
"""The request for warnings about slow consumers, whose permission is optional.

mnc sends it if a periodic check finds a consumer on the stream, such as the oracle's."""


def _assert_nothing_was_denied(server, *, but=()):
    but = [*but, "_freshness"]  # optional too, and tried if the test takes more than ten seconds
    denials = [line for line in server.log_path.read_text().splitlines() if "Violation" in line]
    assert [line for line in denials if not any(subject in line for subject in but)] == []


def _with_the_manuals_users():
    """Return a configuration in which mnc has the connector's block, and ada an operator's."""
    unpermitted = "{user: mnc, password: mnc, permissions: {publish: [], subscribe: []}}"
    users = f"""
        {{user: mnc, password: mnc, {permissions_block("the connector")}}}
        {{user: ada, password: ada, {permissions_block("an operator")}}}
    """
    return _CONFIG.format(publish="", subscribe="").replace(unpermitted, users)


async def _handle_one_change(url):
    """Leave behind the stopped worker `mailer`."""
    stop = asyncio.Event()

    async def handle(_):
        stop.set()

    async with await nats.connect(url) as client:
        await work(client.jetstream(), "cs", "users", "mailer", handle, stop=stop)


def _assert_commands_succeed(deployment, *commands):
    for command in commands:
        done = deployment.run(*command.split())
        assert done.returncode == 0, (command, done.stdout, done.stderr)


def test_the_blocks_for_the_connector_and_an_operator_work_unedited(server, deploy, tmp_path):
    """They are sufficient for the CLI commands and for a cluster with the default names."""
    reload(server, _with_the_manuals_users())
    deployment = deploy(
        nats_server=server,
        make_stream=False,
        **{**_LOGIN, "NATS_INBOX_PREFIX": "_INBOX_mnc"},
        NATS_STREAM_NAME="cs",
        RAFT_CLUSTER_NAME="connector",
        RAFT_CLUSTER_SIZE="3",
    )
    instances = [
        deployment.start(RAFT_NODE_NAME=name, RAFT_LOG_PATH=str(tmp_path / name)) for name in "abc"
    ]
    for instance in instances:
        instance.wait_ready()
    deployment.db["users"].insert_one({"large": "x" * 200_000})
    _assert_commands_succeed(
        deployment,
        "snapshot users --wait",
        "check",
        "tail --from start --until-now --json",
        f"verify users --state-dir {tmp_path / 'verify'}",
        "dead-letters discard --all",
    )
    _assert_nothing_was_denied(server)

    run_asyncio(_handle_one_change(server.url))
    deployment.settings |= {
        "NATS_USER": "ada",
        "NATS_PASSWORD": "ada",
        "NATS_INBOX_PREFIX": "_INBOX_operator",
    }
    _assert_commands_succeed(
        deployment,
        "tail --from start --until-now --json",
        f"verify users --state-dir {tmp_path / 'verify-as-operator'}",
        "dead-letters",
        "dead-letters discard --all",
        "workers",
        "workers show mailer",
        "workers restart mailer --from now --yes",
        "wait mailer",
        "workers remove mailer --yes",
    )
    _assert_nothing_was_denied(server)
    deployment.settings["NATS_STREAM_NAME"] = "other"
    assert "NATS denies publishing to" in deployment.run("dead-letters").stderr


def test_the_documented_permissions_for_serve_suffice_to_publish_events(server, deployment):
    """The NATS user has only the permissions that the manual lists for `mnc serve`.

    The web UI's list of latest events also needs `CONSUMER.CREATE`, so the web UI names that
    missing permission instead of showing events.
    """
    _permit(server, deployment, "mnc serve")
    connector = deployment.start_ready(NATS_OVERSIZE="stop")

    def problem():
        return connector.get("/page.json").json()["events"]["problem"] or ""

    wait_until(lambda: "CONSUMER.CREATE" in problem(), timeout_s=10, what="the reason")
    deployment.db["users"].insert_one({})
    deployment.finish(1)
    _assert_nothing_was_denied(server, but=["CONSUMER.CREATE", _LISTING])


def test_the_documented_permissions_suffice_to_store_and_read_large_payloads(server, deployment):
    """An oversized event goes to the object store, from which `mnc tail --json` reads it."""
    _permit(server, deployment, "mnc serve", "NATS_OVERSIZE=objectstore")
    deployment.start_ready()
    deployment.db["users"].insert_one({"large": "x" * 4_000_000})
    deployment.db["users"].delete_many({})
    deployment.finish(2)
    _assert_nothing_was_denied(server, but=[_LISTING])
    _permit(
        server,
        deployment,
        "mnc serve",
        "NATS_OVERSIZE=objectstore",
        "mnc tail, mnc verify, mnc dead-letters, and the web UI",
        "mnc tail --json and mnc verify, for large payloads",
    )
    tail = deployment.run("tail", "--from", "start", "--count", "2", "--json")
    assert "x" * 4_000_000 in tail.stdout
    _assert_nothing_was_denied(server, but=[_LISTING])


def test_the_documented_permissions_suffice_to_maintain_a_key_value_bucket(server, deployment):
    """`mnc` creates and fills the bucket, empties it after a drop, and fixes its configuration."""
    uses = ("mnc serve", "NATS_OVERSIZE=objectstore", "NATS_KV_BUCKET, for each bucket")
    _permit(server, deployment, *uses, bucket="users")
    settings = {
        "MONGO_WATCH_COLLECTIONS": "users",
        "MONGO_SNAPSHOT": "when_needed",
        "NATS_KV_BUCKET": "{collection}",
        "NATS_PAYLOAD": "document",
    }
    users = deployment.db["users"]
    users.insert_many([{"_id": 1}, {"_id": 2, "large": "x" * 200_000}])
    connector = deployment.start_ready(**settings)

    connector.wait_for_log("kv.bucket_created")
    wait_until(
        lambda: bucket_keys(server.url, "users") == {"1", "2"}, timeout_s=30, what="the documents"
    )
    users.drop()
    wait_until(lambda: not bucket_keys(server.url, "users"), timeout_s=30, what="an empty bucket")
    connector.terminate()
    config = ask_jetstream(server.url, "STREAM.INFO.KV_users")["config"]
    ask_jetstream(server.url, "STREAM.UPDATE.KV_users", {**config, "max_age": 10**12})
    deployment.start_ready(**settings).wait_for_log("kv.bucket_corrected")
    _assert_nothing_was_denied(server, but=[_LISTING])


@pytest.mark.nightly
def test_the_documented_permissions_suffice_to_run_a_cluster(server, deploy, tmp_path):
    """Three mnc instances form a cluster and fail over with only the manual's NATS permissions.

    They also exchange their status: `/status` shows which instance owns each collection, and
    reports an instance that doesn't answer.
    """
    names = {"users", "movies", "orders", "carts", "stock", "visits"}
    deployment = deploy(nats_server=server, make_stream=False, collections=tuple(names), **_LOGIN)
    uses = ("mnc serve", "NATS_OVERSIZE=objectstore", "several instances", "mnc check")
    _permit(server, deployment, *uses)
    deployment.settings["NATS_STREAM_MAX_AGE"] = "7d"
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_whole()
    cluster.wait_working()
    cluster_settings = {"RAFT_CLUSTER_NAME": deployment.stream, "RAFT_CLUSTER_SIZE": str(SIZE)}
    deployment.settings |= cluster_settings

    def check():
        """Return the finding of `mnc check` about the number of instances."""
        rows = [line.split("\t") for line in deployment.run("check").stdout.splitlines()]
        assert {level for level, area, *_ in rows if area == "NATS"} == {"ok"}
        [found] = [row[3] for row in rows if row[2] == "instances"]
        return found

    def wait_seen(*states):
        """Wait until an instance shows all collections in these states, and return them."""

        def seen():
            status = cluster.instances[0].get("/status").json()
            found = [*status["collections"], *status["other_collections"]]
            if {it["state"] for it in found} != {*states}:
                return None
            by_name = {it["collection"].partition(".")[2]: it for it in found}
            return by_name if by_name.keys() == names else None

        return wait_until(seen, what=f"all collections to be {' or '.join(states)}")

    owners = cluster.owners()
    shown = {name: it.get("owner", "mnc-0") for name, it in wait_seen("capturing").items()}
    assert shown == {name: f"mnc-{owner}" for name, owner in owners.items()}
    assert check() == "3 of 3 instances"

    paused = min(name for name, owner in owners.items() if owner != 0)
    assert deployment.run("pause", paused).returncode == 0
    wait_seen("capturing", "paused")
    cluster.kill(owners[paused])
    wait_seen("capturing", "paused")
    assert deployment.run("resume", paused).returncode == 0
    wait_seen("capturing")
    assert check() == "2 of 3 instances"

    (last,) = cluster.instances.keys() - {0}
    cluster.kill(last)
    silent = [it for it in wait_seen("capturing", "unknown").values() if it["state"] == "unknown"]
    assert all(f"mnc-{last}, doesn't answer" in it["reason"] for it in silent)
    _assert_nothing_was_denied(server, but=[_LISTING])


def test_discarding_the_dead_letters_of_one_collection_needs_no_consumer_permission(
    server, deployment
):
    """`mnc dead-letters discard --collection` works with only the permissions in the manual.

    The command reads each dead letter to learn which collection it belongs to. Those permissions
    lack `CONSUMER.CREATE`, so the command must be able to read without a consumer.
    """
    _permit(server, deployment, "mnc serve", "mnc dead-letters discard")
    connector = deployment.start_ready(NATS_OVERSIZE="deadletter")
    for name in ("users", "movies", "users"):
        deployment.db[name].insert_one({"large": "x" * 200_000})
    wait_until(lambda: connector.counted("dead_letters") == 3, what="the dead letters")
    done = deployment.run("dead-letters", "discard", "--all", "--collection", "users")
    assert (done.returncode, done.stdout) == (0, "removed 2 dead letters\n"), done.stderr
    assert deployment.run("dead-letters", "discard", "--all").stdout == "removed 1 dead letter\n"
    _assert_nothing_was_denied(server, but=["CONSUMER.CREATE"])


@pytest.mark.short_timers("denials", "watches")
def test_an_optional_permission_that_is_granted_later_is_used_without_a_restart(server, deployment):
    """`mnc` keeps retrying a denied subscription to JetStream's advisories about new consumers.

    The retries don't flood the log, and succeed once the NATS user gets the permission.
    """
    advisory = f"$JS.EVENT.ADVISORY.CONSUMER.CREATED.{deployment.stream}.*"
    publish = f'"$JS.API.STREAM.>", "$SYS.>", "{deployment.stream}_position.*"'
    reload(server, _CONFIG.format(publish=publish, subscribe=f'"{_INBOX_PREFIX}.>"'))
    connector = deployment.start_ready()
    wait_until(
        lambda: all(server.log_text().count(it) > 4 for it in (advisory, "$JS.API.INFO")),
        timeout_s=60,
        what="further attempts",
    )
    assert len(connector.log("nats.permission_denied")) <= 2  # the stream's creation and monitor
    _permit(server, deployment, "mnc serve")
    connections = "$SYS.REQ.ACCOUNT.PING.CONNZ", b'{"subscriptions": true}'
    wait_until(lambda: advisory in str(request(server.url, *connections)), what="the subscription")
