"""Periodic jobs poll for the collections whose state has changed, and can skip the others."""

from types import SimpleNamespace

from tests.fakes.values import checkpoint, ns

from mnc.lifecycle import Capturing, Lifecycles

_USERS, _ORDERS, _MOVIES = map(ns, ["users", "orders", "movies"])


def test_each_polling_job_sees_each_collection_state_change_once():
    """A job's first poll returns all collections. A closed collection is returned as None."""
    lanes = Lifecycles()
    users, orders = lanes.open(_USERS), lanes.open(_ORDERS)
    assert lanes.changes("notices") == lanes.changes("kv") == {_USERS: users, _ORDERS: orders}
    users.enter(Capturing())
    assert lanes.changes("notices") == {_USERS: users}
    lanes.close(_ORDERS)
    movies = lanes.open(_MOVIES)
    assert lanes.changes("notices") == {_ORDERS: None, _MOVIES: movies}
    assert lanes.changes("notices") == {}
    assert lanes.changes("kv") == {_USERS: users, _ORDERS: None, _MOVIES: movies}


def test_polling_jobs_are_notified_of_a_collection_start_or_drop_but_not_of_an_insert():
    """The key-value job checks its bucket after a start, and reconciles it after a drop."""
    lanes = Lifecycles()
    users = lanes.open(_USERS)
    users.enter(Capturing())
    lanes.changes("kv")
    users.acquired(checkpoint(1, stream_seq=0))
    assert lanes.changes("kv") == {_USERS: users}
    users.stored([SimpleNamespace(operation="insert")])
    assert lanes.changes("kv") == {}
    users.stored([SimpleNamespace(operation="drop")])
    assert lanes.changes("kv") == {_USERS: users}
