"""A worker's window of in-flight changes keeps each document's changes in order despite faults."""

import random
from collections import Counter, defaultdict, deque
from types import SimpleNamespace

import pytest
from mnc_client.delivery import Delivery
from mnc_client.worker.window import Entry, Window

_ACK_WAIT_S, _STEP_S, _PIN_S = 6, 0.01, 1
_CHANGES = 150


class _Consumer:
    """Simulates the parts of a durable JetStream consumer that affect ordering."""

    def __init__(self, keys, window):
        self.keys, self.window = keys, window
        self.now_s = self.pinned_until_s = 0
        self.pinned = None
        self.pending, self.owners, self.deliveries = {}, {}, Counter()
        self.consumer_seq = self.delivered_seq = 0

    def pull(self, replica):
        if self.window > 1 and self.pinned is not replica and self.now_s < self.pinned_until_s:
            return None
        self.pinned, self.pinned_until_s = replica, self.now_s + _PIN_S
        if due := [seq for seq, at_s in self.pending.items() if at_s <= self.now_s]:
            seq = min(due, key=self.pending.get)
        elif len(self.pending) < self.window and self.delivered_seq < _CHANGES:
            seq = self.delivered_seq = self.delivered_seq + 1
        else:
            return None
        self.pending[seq] = self.now_s + _ACK_WAIT_S
        self.owners[seq] = replica
        self.consumer_seq += 1
        self.deliveries[seq] += 1
        reply = f"$JS.ACK.cs.w.{self.deliveries[seq]}.{seq}.{self.consumer_seq}.0.0"
        headers = {"Nats-Pin-Id": "pin"} if self.window > 1 else {}
        return Delivery.of(SimpleNamespace(reply=reply, headers=headers, data=b"x"))

    def postpone(self, seq, delay_s):
        if self.pending.get(seq, 0) > self.now_s:  # otherwise it is already queued for redelivery
            self.pending[seq] = self.now_s + delay_s

    def predecessors(self, seq, *, is_keyed):
        """Return the unacknowledged changes that must precede this one."""
        key = self.keys[seq]
        return {
            it
            for it in self.pending
            if it < seq and (not is_keyed or not key or self.keys[it] in (key, ""))
        }


class _Replica:
    """Takes the steps of a real replica, but in any order."""

    def __init__(self, world):
        self.world, self.consumer = world, world.consumer
        self.window = Window(_ACK_WAIT_S, is_keyed=world.is_keyed)
        self.inbox, self.running = deque(), []
        self.frozen_until_s = 0

    def pull(self):
        may_pull = self.window.mode != "draining" if self.window.entries else not self.running
        if may_pull and (delivery := self.consumer.pull(self)) and not self.world.fails(0.03):
            self.inbox.append((delivery, self.consumer.now_s))

    def receive(self):
        while self.inbox:
            delivery, pulled_at_s = self.inbox.popleft()
            key = self.consumer.keys[delivery.seq]
            self.window.receive(Entry(delivery, None, "", key, 0, self.world.batch), pulled_at_s)

    def sync(self):
        self.receive()
        consumer, now_s = self.consumer, self.consumer.now_s
        for seq in self.window.entries:
            consumer.postpone(seq, _ACK_WAIT_S)
        missing = len(consumer.pending) - len(self.window.entries)
        self.window.confirm(consumer.consumer_seq, missing, now_s, now_s)

    def start(self):
        if not (batch := self.window.next_batch(self.consumer.now_s)):
            return
        seqs = [it.delivery.seq for it in batch]
        assert seqs == sorted(seqs)
        for entry, seq in zip(batch, seqs, strict=True):
            entry.state = "running"
            assert self.consumer.owners[seq] is self or self.consumer.window == 1
            assert self.consumer.predecessors(seq, is_keyed=self.world.is_keyed) <= set(seqs)
            self.world.started[entry.key].append(seq)
        self.running.append(batch)
        self.world.most_at_once = max(self.world.most_at_once, len(self.running))

    def finish(self):
        if self.running:
            state = "waiting" if self.world.fails(0.2) else "done"
            for entry in self.running.pop(self.world.random.randrange(len(self.running))):
                entry.state = state

    def answer(self):
        window, consumer = self.window, self.consumer
        entries = window.next_acknowledgements(consumer.now_s)
        arrived = [it for it in entries if not self.world.fails(0.05)]
        for entry in arrived:
            assert not consumer.predecessors(entry.delivery.seq, is_keyed=True)
            consumer.pending.pop(entry.delivery.seq, None)
        if arrived != entries:
            window.interrupt()
        elif entries:
            for entry in entries:
                window.remove(entry)
        elif window.mode == "draining" and not self.running and window.is_leased(consumer.now_s):
            for entry in window.clear():
                consumer.postpone(entry.delivery.seq, 0)


class _World:
    def __init__(self, seed, window, batch, is_keyed):
        self.random, self.batch, self.is_keyed = random.Random(seed), batch, is_keyed
        keys = self.random.choices(["", *"abcdef" * 8], k=_CHANGES + 1)
        self.consumer = _Consumer(keys, window)
        self.replicas = [_Replica(self) for _ in range(3)]
        self.started, self.most_at_once = defaultdict(list), 0

    def fails(self, probability):
        return self.consumer.now_s < 100 and self.random.random() < probability

    def step(self):
        consumer, index = self.consumer, self.random.randrange(3)
        consumer.now_s += _STEP_S
        it = self.replicas[index]
        if self.fails(0.003):
            self.replicas[index] = _Replica(self)  # a kill
        elif self.fails(0.003):
            it.frozen_until_s = consumer.now_s + self.random.uniform(0, 3 * _ACK_WAIT_S)
        elif self.fails(0.003):
            consumer.pinned_until_s = 0  # a leader change
        elif self.fails(0.003):
            it.window.mode = "draining"  # a handover
        elif consumer.now_s >= it.frozen_until_s:
            steps = [*[it.pull] * 4, it.receive, it.sync, it.start, it.start, it.finish, it.answer]
            self.random.choice(steps)()


@pytest.mark.parametrize(
    ("window", "batch", "is_keyed"), [(1, 1, False), (12, 1, True), (12, 4, True), (12, 4, False)]
)
def test_workers_handle_the_changes_of_each_document_in_order_despite_random_faults(
    window, batch, is_keyed
):
    """A simulation kills and freezes the processes of a Python client worker, and loses messages.

    Every change is still handled, and each document's newest change is handled last. No change is
    handled ahead of an earlier event for the whole collection, such as a drop.
    """
    for seed in range(20):
        print(f"seed {seed}")  # noqa: T201 - pytest shows it with a failure
        world = _World(seed, window, batch, is_keyed)
        consumer = world.consumer
        while consumer.pending or consumer.delivered_seq < _CHANGES:
            assert consumer.now_s < 1000, "the replicas make no progress"
            world.step()
        assert set().union(*world.started.values()) == set(range(1, _CHANGES + 1))
        assert all(seqs[-1] == max(seqs) for seqs in world.started.values())
        assert world.most_at_once > 1 or not is_keyed


def _holding_one_change():
    world = _World(0, window=12, batch=1, is_keyed=True)
    world.consumer.now_s = 100  # no random faults
    replica = world.replicas[0]
    replica.pull()
    replica.sync()
    assert replica.window.next_batch(100)
    return replica, world.consumer


def test_a_worker_starts_no_handler_after_a_delivery_was_lost_in_transit():
    """A Python client worker stops calling the user's handler if a JetStream delivery is missing.

    The missing message may be an earlier change to the same document, so continuing could handle
    changes out of order.
    """
    replica, consumer = _holding_one_change()
    consumer.pull(replica)
    replica.pull()
    replica.receive()
    assert not replica.window.next_batch(consumer.now_s)


def test_a_worker_does_not_handle_a_change_whose_ack_wait_has_expired():
    """A Python client worker has held a message for the consumer's whole `ack_wait` period.

    JetStream may now redeliver the message to another worker process, so the first process must not
    start handling it.
    """
    replica, consumer = _holding_one_change()
    consumer.now_s += _ACK_WAIT_S
    replica.sync()
    assert not replica.window.next_batch(consumer.now_s)
