"""A deterministic Raft group that a test drives step by step."""

from tests.raft.disk import SimulatedDisk
from tests.raft.oracle import Oracle

from mnc.raft import NodeId, Persisted, Raft, RaftSettings, Role, bootstrap

ELECTION_TICKS = 10
TIMEOUT_TICKS = 50
"""Every election time-out, long enough that nobody campaigns unless `elect` says so."""
SETTINGS = RaftSettings(
    heartbeat_ticks=2,
    min_election_ticks=ELECTION_TICKS,
    max_entries_per_append=4,
    max_inflight_appends=2,
)


def ids(names):
    """Return the ids of nodes that are named by one letter each."""
    return frozenset(map(NodeId, names))


class Group:
    """Nodes whose messages `run_until_idle` delivers, unless `lost` says otherwise.

    The oracle checks the group after each message, and what each node applied is in `applied`.
    """

    def __init__(self, voters, *, others="", disks=None, settings=SETTINGS):
        self._settings = settings
        first = bootstrap(ids(voters), Oracle.state(1))
        self._disks = {name: SimulatedDisk(first) for name in voters}
        self._disks |= {name: SimulatedDisk(Persisted()) for name in others}
        self._disks |= {name: SimulatedDisk(persisted) for name, persisted in (disks or {}).items()}
        self._oracle = Oracle(first.snapshot)
        self._leaders = set()
        self.applied = {name: [] for name in self._disks}
        self.restored = {}
        """The data of the last snapshot that a node took over from its leader."""
        self.lost = lambda _: False
        self.sent = []
        """Every message that was sent, lost or not."""
        self._nodes = {}
        for name in self._disks:
            self.restart(name)

    def __getitem__(self, name):
        return self._nodes[name]

    def restart(self, name):
        """Crash a node, and start it again from its disk."""
        persisted = self._disks[name].read()
        self._nodes[name] = Raft(
            NodeId(name),
            persisted=persisted,
            settings=self._settings,
            election_timeout_ticks=lambda: TIMEOUT_TICKS,
        )
        self.applied[name] = []

    def crash(self, name):
        """End a node's process for good; the others don't notice."""
        del self._nodes[name]

    def cut(self, *links):
        """Lose all messages between the two nodes of each link, such as "ab", from now on."""
        pairs = {frozenset(link) for link in links}
        self.lost = lambda message: frozenset((message.sender, message.receiver)) in pairs

    def join(self):
        """Deliver all messages from now on."""
        self.lost = lambda _: False

    def run_until_idle(self):
        """Handle what the nodes have ready, until there is nothing left."""
        while True in [self._handle(name) for name in self._nodes]:
            pass

    def tick(self, names, times=1):
        """Let time pass for some nodes, tick by tick, and handle what follows."""
        for _ in range(times):
            for name in names:
                self[name].tick()
            self.run_until_idle()

    def elect(self, name):
        """End the leader's lease everywhere, and let `name` campaign."""
        for other, node in self._nodes.items():
            for _ in range(TIMEOUT_TICKS if other == name else ELECTION_TICKS):
                node.tick()
        self.run_until_idle()

    def leaders(self):
        return "".join(
            name for name, node in self._nodes.items() if node.soft_state.role is Role.LEADER
        )

    def commands(self, name):
        return [entry.payload for entry in self.applied[name] if isinstance(entry.payload, bytes)]

    def configuration(self, name):
        configuration = self[name].configuration
        return "".join(sorted(configuration.voters)), "".join(sorted(configuration.learners))

    def compact(self, name):
        """Compact a node's log as far as it is applied."""
        index = self[name].applied_index
        self._disks[name].compact(self[name].compact(index, self._oracle.state(index, writer=name)))

    def deliver(self, message):
        """Hand over one message, as if it had been delayed until now."""
        self[message.receiver].step(message)
        self.run_until_idle()

    def _handle(self, name):
        raft = self[name]
        ready = raft.take_ready()
        if ready is None:
            return False
        self._disks[name].write(ready)
        self._disks[name].sync()
        if ready.entries:
            self._oracle.on_entries(raft, ready.entries)
        if ready.snapshot is not None:
            self.restored[name] = ready.snapshot.data
            self.applied[name] = []
        self._oracle.on_applied(raft.node, ready.committed, ready.soft_state.term)
        self.applied[name] += ready.committed
        raft.advance()
        self._watch()
        for message in ready.messages:
            self.sent.append(message)
            if not self.lost(message) and message.receiver in self._nodes:
                self[message.receiver].step(message)
                self._watch()
        return True

    def _watch(self):
        leaders = {raft for raft in self._nodes.values() if raft.soft_state.role is Role.LEADER}
        for raft in leaders - self._leaders:
            self._oracle.on_leader(raft)
        self._leaders = leaders


def led_by_a(voters, **options):
    """Return a group of which `a` is the leader."""
    group = Group(voters, **options)
    group.elect("a")
    return group
