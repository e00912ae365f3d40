"""Values of the Raft core, for tests of the code that uses the core."""

from mnc.raft import Entry, HardState, NodeId, Ready, Role, SoftState


def entry(index, term=1, payload=b"command"):
    return Entry(index=index, term=term, payload=payload)


def ready(*entries, vote=None, snapshot=None, committed=()):
    """Return a `Ready` to be stored; `vote` is a pair of term and candidate."""
    return Ready(
        hard_state=None if vote is None else HardState(term=vote[0], vote=_node(vote[1])),
        snapshot=snapshot,
        entries=entries,
        messages=(),
        committed=committed,
        soft_state=SoftState(term=1, role=Role.FOLLOWER, leader=None),
    )


def _node(name):
    return None if name is None else NodeId(name)
