"""Invariants that hold after every event (paper, figure 3)."""

from mnc.raft import Configuration, Entry, Role
from mnc.raft.leader import Leadership


class BrokenInvariantError(AssertionError):
    """The group did something wrong, or made no progress."""


class Oracle:
    """Remembers what the group has done, and checks that nothing contradicts it.

    Each check looks only at new entries; the rest follows by induction.
    """

    __slots__ = ("_committed", "_leaders", "_seen")

    def __init__(self, first):
        self._leaders = {}
        """The leader of each term."""
        self._seen = {}
        """By index and term: the term of the entry before, and the payload."""
        bootstrap = Entry(index=1, term=1, payload=first.configuration)
        self._committed = [(bootstrap, 1)]
        """Committed entries, each with the term of the node that applied it first."""

    def committed_at(self, index):
        return self._committed[index - 1][0]

    def configurations(self, logs):
        """Yield the last committed configuration and later ones: any may decide an election."""
        committed_index = 0
        for entry, _ in reversed(self._committed):
            if isinstance(entry.payload, Configuration):
                committed_index = entry.index
                yield entry.payload
                break
        for entries in logs:
            for entry in entries:
                if entry.index > committed_index and isinstance(entry.payload, Configuration):
                    yield entry.payload

    def on_entries(self, raft, entries):
        """Check the invariants of `Log`, and log matching.

        Log matching: an entry's index and term determine everything up to it.
        """
        log = raft._log
        if not log.snapshot.index <= log.commit_index <= log.last_index:
            raise BrokenInvariantError(f"{raft.node} has committed what it doesn't have")
        previous_term = log.term_at(entries[0].index - 1)
        for index, entry in enumerate(entries, entries[0].index):
            if entry.index != index or entry.term < (previous_term or 0):
                raise BrokenInvariantError(f"{raft.node} has a gap or an old term at {index}")
            found = (previous_term, entry.payload)
            known = self._seen.setdefault((entry.index, entry.term), found)
            if known != found and None not in (known[0], previous_term):
                raise BrokenInvariantError(
                    f"{raft.node} has another entry {entry.index} of term {entry.term}"
                )
            previous_term = entry.term

    def on_applied(self, node, entries, term):
        """Check state machine safety: all nodes apply the same entries."""
        committed = self._committed
        for entry in entries:
            if entry.index > len(committed):
                committed.append((entry, term))
            elif committed[entry.index - 1][0] != entry:
                raise BrokenInvariantError(f"{node} applies another entry {entry.index}")

    def on_role(self, raft):
        """Check that only voters of their own configuration campaign or lead."""
        role = raft.soft_state.role
        if role is not Role.FOLLOWER and raft.node not in raft.configuration.voters:
            raise BrokenInvariantError(f"{raft.node} is no voter, but a {role.value}")

    def on_progress(self, raft, *, max_inflight):
        """Check the invariants of `Progress` in a leader."""
        state = raft._state
        if not isinstance(state, Leadership):
            return
        for follower, progress in state.followers.items():
            if not progress.match_index < progress.next_index <= raft.last_entry[1] + 1:
                raise BrokenInvariantError(f"{raft.node} has lost count of {follower}")
            if len(progress._inflight or ()) > max_inflight:
                raise BrokenInvariantError(f"{raft.node} has sent {follower} too much at once")

    def on_leader(self, raft):
        """Check a node that has become leader: election safety and leader completeness."""
        term = raft.soft_state.term
        other = self._leaders.setdefault(term, raft.node)
        if other != raft.node:
            raise BrokenInvariantError(f"term {term} has two leaders: {other} and {raft.node}")
        log = raft._log
        for entry, commit_term in reversed(self._committed):
            if commit_term < term:
                if entry.index > log.snapshot.index and log.term_at(entry.index) != entry.term:
                    raise BrokenInvariantError(
                        f"{raft.node} leads term {term} without the committed entry "
                        f"{entry.index} of term {entry.term}"
                    )
                return

    def on_restored(self, node, snapshot):
        """Check that a restored snapshot is the state after its last entry."""
        past = [entry for entry, _ in self._committed[: snapshot.index]]
        configurations = [
            entry.payload for entry in past if isinstance(entry.payload, Configuration)
        ]
        if (
            snapshot.data != self.state(snapshot.index, writer=snapshot.data[:1].decode())
            or (past and past[-1].term != snapshot.term)
            or (configurations and configurations[-1] != snapshot.configuration)
        ):
            raise BrokenInvariantError(f"{node} restores a wrong snapshot {snapshot.index}")

    @staticmethod
    def state(index, *, writer="-"):
        """Return the data of a snapshot. Each node encodes the same state in its own way."""
        return f"{writer}{index:03}".encode() * 3 if index else b""
