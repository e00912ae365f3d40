"""A large status is split into messages that fit the server's limit."""

from mnc.cluster.status_exchange import in_parts


def test_parts_are_as_large_as_they_may_be():
    """No item is torn, and one that no message can hold doesn't end the connection."""
    items = [b"11", b"2", b"3", b"4444444", b"5"]
    assert list(in_parts(items, max_bytes=6)) == [b"11,2,3", b"5"]
    assert list(in_parts([], max_bytes=4)) == []
