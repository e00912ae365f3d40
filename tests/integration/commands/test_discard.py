"""`mnc dead-letters discard` never causes a consumer to skip events."""

import pytest
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, change_stream, create_stream, publish_message
from tests.support.nats_reader import request
from tests.support.servers import OLD_SERVERS, login

_USERS = """
no_auth_user: operator
authorization { users: [
  {user: operator, password: secret1}
  {user: purger, password: purger, permissions: {publish: [
    "$JS.API.STREAM.INFO.cs", "$JS.API.STREAM.PURGE.cs"
  ]}}
] }
"""

_BOTH = ["cs.users.>", "cs_deadletter.users"]


def _fill(server, filters, *, ack_policy="explicit", delivered=0):
    """Store two events, each followed by a dead letter, for a consumer that acknowledges none."""
    url = server.url
    create_stream(url, "cs")
    config = {"durable_name": "audit", "filter_subjects": filters, "ack_policy": ack_policy}
    ask_jetstream(url, "CONSUMER.CREATE.cs.audit", {"stream_name": "cs", "config": config})
    for number in range(2):
        publish_message(url, f"cs.users.insert.{number}", b"{}")
        publish_message(url, "cs_deadletter.users", b"{}", {"Mnc-Dead-Letter": "sink_refused"})
    for _ in range(delivered):
        request(url, "$JS.API.CONSUMER.MSG.NEXT.cs.audit", b"1")
    return url


def _discard(url, *arguments):
    return run_mnc("dead-letters", "discard", *arguments, env={"NATS_SERVER_URL": url})


def _left(url):
    """Return how many messages the stream has, and how many the consumer has yet to handle."""
    consumer = ask_jetstream(url, "CONSUMER.INFO.cs.audit")
    stored = ask_jetstream(url, "STREAM.INFO.cs")["state"]["messages"]
    return stored, consumer["num_pending"] + consumer["num_ack_pending"]


@pytest.mark.parametrize("version", OLD_SERVERS)
@pytest.mark.parametrize(
    ("filters", "options"), [(["cs.>", "cs_deadletter.*"], ()), (_BOTH, ("--collection", "users"))]
)
def test_discarding_dead_letters_keeps_the_pending_events_of_a_consumer_with_two_filters(
    start_own_nats, version, filters, options
):
    """`mnc dead-letters discard` must not make a consumer skip events that it hasn't handled.

    The consumer has one subject filter for events and one for dead letters. On older NATS servers,
    purging the dead letters' subject could move such a consumer past its pending events.
    """
    url = _fill(start_own_nats(version=version), filters)
    assert _discard(url, "--all", *options).stdout == "removed 2 dead letters\n"
    assert _left(url) == (2, 2)


@pytest.mark.parametrize(
    ("version", "filters", "delivered", "is_safe"),
    [
        (OLD_SERVERS[-1], ["cs.>"], 1, True),
        (OLD_SERVERS[-1], ["cs.>", "cs_deadletter.*"], 0, True),
        (OLD_SERVERS[-1], _BOTH, 0, False),
        (None, [], 2, False),
    ],
)
def test_dead_letters_are_purged_from_a_deny_delete_stream_only_if_that_is_safe_for_consumers(
    start_own_nats, version, filters, delivered, is_safe
):
    """With `deny_delete`, a stream forbids deleting single messages, but still allows a purge.

    Depending on the NATS version and a consumer's filters, a purge can move that consumer past
    unhandled events. `mnc dead-letters discard` then removes nothing and names the consumer.
    """
    url = _fill(start_own_nats(version=version), filters, delivered=delivered)
    change_stream(url, "cs", deny_delete=True)
    done = _discard(url, "--all")
    assert (done.returncode, _left(url)) == ((0, (2, 2)) if is_safe else (1, (4, 4)))
    assert is_safe or "consumer audit skip events" in done.stderr


def test_discard_refuses_to_purge_if_the_stream_has_consumers_that_the_user_cannot_list(
    start_own_nats,
):
    """Purging dead letters can make some consumers skip events, so mnc inspects consumers first.

    If the NATS user may not list them, `mnc dead-letters discard` removes nothing and names the
    missing permission. The command succeeds once the stream has no consumers.
    """
    url = _fill(start_own_nats(version=OLD_SERVERS[-1], extra_config=_USERS), _BOTH)
    purger, options = login(url, "purger"), ("--all", "--timeout", "3")
    assert "$JS.API.CONSUMER.LIST.cs" in _discard(purger, *options).stderr
    assert _left(url) == (4, 4)
    ask_jetstream(url, "CONSUMER.DELETE.cs.audit")
    assert _discard(purger, *options).stdout == "removed 2 dead letters\n"


def test_a_dead_letter_is_kept_if_removing_it_would_acknowledge_earlier_events(start_own_nats):
    """`mnc dead-letters discard` must not make a consumer skip events that it hasn't handled.

    NATS treats the removal of a delivered message as its acknowledgement. For a consumer with the
    ack policy `all`, that also acknowledges every earlier event, handled or not.
    """
    url = _fill(start_own_nats(), [], ack_policy="all", delivered=2)
    for argument in ("--all", "2"):
        done = _discard(url, argument)
        assert _left(url) == (4, 4)
        assert "ack policy `all`" in done.stderr
    assert _discard(url, "4").returncode == 0
    assert _left(url) == (3, 3)


def test_discard_warns_about_a_misspelt_collection_name(start_own_nats):
    """The command still succeeds, because a formerly watched collection may have dead letters."""
    url = _fill(start_own_nats(), [])

    def discard(collection):
        env = {"MONGO_URI": "mongodb://127.0.0.1:1/shop", "MONGO_WATCH_COLLECTIONS": "orders"}
        arguments = "dead-letters", "discard", "--all", "--collection", collection
        done = run_mnc(*arguments, env={"NATS_SERVER_URL": url, **env})
        assert done.returncode == 0
        return done.stdout, done.stderr

    output, remarks = discard("ordres")
    assert output == "removed 0 dead letters\n"
    assert "'ordres' is not a watched collection" in remarks
    assert "did you mean 'orders'?" in remarks
    assert "watched" not in discard("orders")[1]
    assert "no dead letters of usres" in _discard(url, "--all", "--collection", "usres").stderr
    assert discard("users") == ("removed 2 dead letters\n", "")
