"""Periodic jobs learn which lifecycles have changed, so that they needn't look at the others."""

from types import SimpleNamespace

from tests.fakes.values import checkpoint

from mnc.lifecycle import Capturing, Lifecycles


def test_each_caller_gets_each_change_once():
    """The first call returns everything, and a closed lifecycle is None."""
    lanes = Lifecycles("test")
    users, orders = lanes.open("users"), lanes.open("orders")
    assert lanes.changes("notices") == lanes.changes("kv") == {"users": users, "orders": orders}
    users.enter(Capturing())
    assert lanes.changes("notices") == {"users": users}
    lanes.close("orders")
    movies = lanes.open("movies")
    assert lanes.changes("notices") == {"orders": None, "movies": movies}
    assert lanes.changes("notices") == {}
    assert lanes.changes("kv") == {"users": users, "orders": None, "movies": movies}


def test_a_start_and_a_boundary_are_changes_but_an_insert_is_not():
    """A key-value bucket is checked after the first, and reconciled after the second."""
    lanes = Lifecycles("test")
    users = lanes.open("users")
    users.enter(Capturing())
    lanes.changes("kv")
    users.acquired(checkpoint(1, stream_seq=0))
    assert lanes.changes("kv") == {"users": users}
    users.stored([SimpleNamespace(operation="insert")])
    assert lanes.changes("kv") == {}
    users.stored([SimpleNamespace(operation="drop")])
    assert lanes.changes("kv") == {"users": users}
