"""Periodic jobs learn which lifecycles have changed, so that they needn't look at the others."""

from types import SimpleNamespace

from tests.fakes.values import checkpoint, ns

from mnc.lifecycle import Capturing, Lifecycles

_USERS, _ORDERS, _MOVIES = map(ns, ["users", "orders", "movies"])


def test_each_caller_gets_each_change_once():
    """The first call returns everything, and a closed lifecycle is None."""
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


def test_a_start_and_a_boundary_are_changes_but_an_insert_is_not():
    """A key-value bucket is checked after the first, and reconciled after the second."""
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
