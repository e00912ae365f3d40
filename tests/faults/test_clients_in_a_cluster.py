"""The three clients report every loss and nothing else, whatever happens to a NATS cluster.

The test publishes the events itself, numbered from 0 and with the links and markers of mnc, so the
oracle knows each change. It compares every consumer's output with what the stream still has.
"""

import json
import random
import time
from contextlib import closing, suppress

import pytest
from tests.conformance.harness import (
    PAYLOAD_BUCKET,
    consume,
    nats_config,
    store_payload,
)
from tests.support.jetstream import ask_jetstream, publish_message
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.nats_reader import Connection, request
from tests.support.soak import seeds
from tests.support.waiting import wait_until

__all__ = [
    "consume",
]

_TIMEOUT_S = 60
_SLOW_CATCH_UP = "jetstream { max_outstanding_catchup: 1KB }\n"
_BACKLOG = 20_000
"""So many messages keep a new replica busy for several seconds."""


class Stream:
    """The stream `cs`. Its methods wait while the cluster has no leader."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.published = 0
        """The number of events of `users`, which is also the id of the next one."""
        self._last_event_seq = 0
        config = {"name": "cs", "subjects": ["cs.>", "cs_position.*"], "num_replicas": 3}
        flags = {"allow_msg_ttl": True, "allow_rollup_hdrs": True, "duplicate_window": 10**8}
        self.ask("STREAM.CREATE.cs", config | flags)
        self.mark()

    def _retry(self, send, is_done=lambda answer: "error" not in answer):
        def attempt():
            with suppress(OSError):
                answer = send()
                return is_done(answer) and answer
            return None

        return wait_until(attempt, timeout_s=_TIMEOUT_S, what="an answer of JetStream")

    def ask(self, verb, body=None):
        return self._retry(lambda: ask_jetstream(self.cluster.url, verb, body))

    def info(self, **body):
        """Return the answer of the stream's leader."""
        return self._retry(
            lambda: ask_jetstream(self.cluster.url, "STREAM.INFO.cs", body),
            lambda answer: answer.get("cluster", {}).get("leader"),
        )

    def change(self, **config):
        self.ask("STREAM.UPDATE.cs", self.info()["config"] | config)

    def insert(self, count):
        for number in range(self.published, self.published + count):
            self._last_event_seq = self._store_once(number)
            self.published += 1
        self.mark()

    def _store_once(self, number):
        key, subject = {"_id": number}, f"cs.users.insert.{number}"
        event = json.dumps({"operationType": "insert", "documentKey": key, "fullDocument": key})
        headers = {"Mnc-Previous": self._last_event_seq, "Nats-Expected-Last-Subject-Sequence": 0}
        answer = self._retry(
            lambda: json.loads(request(self.cluster.url, subject, event.encode(), headers)),
            lambda answer: answer.get("error", {"err_code": 10071})["err_code"] == 10071,
        )
        if "error" in answer:  # an earlier attempt has stored it
            return self.ask("STREAM.MSG.GET.cs", {"last_by_subj": subject})["message"]["seq"]
        return answer["seq"]

    def mark(self):
        """Store the marker of `users`, and return its sequence number."""
        marker = json.dumps({"previous": self._last_event_seq}).encode()
        headers = {"Nats-Rollup": "sub", "Nats-TTL": "never"}
        return self._retry(
            lambda: json.loads(request(self.cluster.url, "cs_position.users", marker, headers))
        )["seq"]

    def insert_orders(self, count):
        self.fill("cs", "cs.orders.insert.1", count)

    def fill(self, stream, subject, count):
        """Publish messages that no sink reads, so any of them may be lost."""
        url = self.cluster.server(self.cluster.leader(stream)).url
        with suppress(OSError), closing(Connection(url, timeout_s=5)) as connection:
            for _ in range(count):
                connection.publish(subject, b"x" * 500)
            for _ in range(count):
                connection.receive()

    def gone(self):
        """Return the ids of the events that the stream has removed."""
        subjects = self.info(subjects_filter="cs.users.>")["state"].get("subjects", {})
        return {*range(self.published)} - {int(it.rpartition(".")[2]) for it in subjects}

    def wait_replicated(self):
        def is_replicated():
            info = self.info()
            others = info["cluster"].get("replicas", ())
            is_settled = len(others) == info["config"]["num_replicas"] - 1
            return is_settled and all(each["current"] for each in others)

        wait_until(is_replicated, timeout_s=_TIMEOUT_S, what="the replicas")
        self.ask("STREAM.NAMES")


class Sink:
    """A consumer through all of its restarts, and the oracle's knowledge about it."""

    def __init__(self, language, stream, start):
        self.language, self._stream, self._start = language, stream, start
        self.losses = 0
        self._begin()

    def _begin(self):
        """Start without a position, as after a reported loss."""
        self._run("")
        self._consumer.wait(lambda it: it.reports, "a first batch")
        assert not self._consumer.error, f"false alarm at the start of {self.language}"
        self.next_id = 0
        self._excused = self._stream.gone()
        """Events from before the start. They may be skipped, but a restart may report them."""
        self._has_restarted = False

    def _run(self, position):
        self._consumer, self._position = self._start(self.language, position), position
        self._checked, self._is_stopped = 0, False
        self.has_idled = False
        """Whether this process has found the stream quiet, and has advanced its position."""
        self._consumer.run()

    def stop(self):
        self._consumer.kill()
        self._is_stopped = True
        self.check()

    def pause(self):
        if not self._is_stopped:
            self._consumer.freeze()

    def resume(self):
        if self._is_stopped:
            self._has_restarted = True
            self._run(self._position)
        else:
            self._consumer.thaw()

    def restart(self):
        self.stop()
        self.resume()

    def wait(self, condition, what):
        def holds():
            self.check()
            return condition(self)

        wait_until(holds, timeout_s=_TIMEOUT_S, what=f"the {self.language} sink to {what}")

    def check(self):
        """Fail if the consumer has skipped a change silently, or reports a loss without one."""
        for report in self._consumer.reports[self._checked :]:
            self._checked += 1
            if "error" in report:
                self._check_error(report)
                return
            for change in report["items"]:
                assert change["id"] >= self.next_id, f"{self.language} repeats {change}"
                skipped = {*range(self.next_id, change["id"])} - self._excused
                assert not skipped, f"missed loss: {self.language} has skipped {skipped}"
                self.next_id = change["id"] + 1
            self._position = report["position"]
            self.has_idled |= not report["items"]

    def _check_error(self, report):
        print(f"{self.language} at {self.next_id}: {report}")
        assert report["error"] == "changes_lost", f"{self.language}: {report}"
        missed = {it for it in self._stream.gone() if it >= self.next_id}
        missed -= set() if self._has_restarted else self._excused
        assert missed, f"false alarm of {self.language} at {self._position}: {report}"
        self.losses += 1
        self._consumer.kill()
        self._begin()


class Operator:
    """Applies faults and maintenance operations to the cluster, the stream and the consumers."""

    def __init__(self, stream, sinks, rng):
        self._stream, self._sinks, self._rng = stream, sinks, rng

    def work(self):
        """Publish, disturb one sink, and let the oracle look at all of them."""
        rng = self._rng
        self._stream.insert_orders(rng.randrange(20))
        self._stream.insert(rng.randrange(4))
        rng.choice([Sink.stop, Sink.pause, Sink.restart, Sink.resume, Sink.resume])(
            rng.choice(self._sinks)
        )
        for sink in self._sinks:
            sink.check()

    def catch_up(self):
        """Publish an event and wait until each consumer has it, which exposes unreported losses."""
        self._stream.insert(1)
        for sink in self._sinks:
            sink.resume()
        self._wait(lambda sink: sink.next_id == self._stream.published, "catch up")

    def idle(self):
        """Restart the consumers, so that they must check for losses without a new event."""
        for sink in self._sinks:
            sink.restart()
        self._wait(lambda sink: sink.has_idled, "idle")

    def _wait(self, condition, what):
        """Give each sink its own deadline: `Sink.check` blocks while it restarts after a loss."""
        for sink in self._sinks:
            sink.wait(condition, what)
        for sink in self._sinks:
            sink.check()

    def _hold_back(self):
        """Keep one sink of each language from reading."""
        for language in {sink.language: None for sink in self._sinks}:
            sink = self._rng.choice([it for it in self._sinks if it.language == language])
            self._rng.choice([sink.stop, sink.pause])()

    def restart_servers(self):
        cluster = self._stream.cluster
        for name in self._rng.sample(NODES, len(NODES)):
            self._stream.wait_replicated()
            is_replicated = self._stream.info()["config"]["num_replicas"] > 1
            cluster.stop(name)
            if is_replicated:
                self._stream.insert_orders(1000)
                self.work()
            cluster.come_back(name)
            self.work()

    def change_replicas(self):
        self._stream.wait_replicated()
        self._stream.change(num_replicas=1)
        self.work()
        self._stream.wait_replicated()
        self._stream.insert_orders(_BACKLOG)
        self.catch_up()
        self._hold_back()
        self._stream.insert(1)
        self._stream.change(num_replicas=3)
        self.idle()  # while the new replicas are catching up

    def change_retention(self):
        self._hold_back()
        self._stream.change(max_age=self._rng.randrange(600, 6000) * 10**9, max_bytes=2**28)

    def expire(self):
        self._hold_back()
        self._stream.insert(self._rng.randrange(2))
        last = self._stream.published - 1
        self._stream.change(max_age=2 * 10**9)

        def has_expired():
            self._stream.insert_orders(5)
            return last in self._stream.gone()

        wait_until(has_expired, timeout_s=_TIMEOUT_S, what="the events to expire")
        self._stream.change(max_age=0)

    def purge_read_events(self):
        self._hold_back()
        self._stream.insert_orders(10)
        self._purge()

    def purge_unread_events(self):
        self._hold_back()
        self._stream.insert(3)
        self._purge()

    def _purge(self):
        purges = [
            {"filter": "cs.users.>"},
            {"filter": f"cs.users.*.{self._stream.published - self._rng.randint(1, 2)}"},
            {"seq": self._stream.mark()},
        ]
        self._stream.ask("STREAM.PURGE.cs", self._rng.choice(purges))


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, soak=20))
def test_client_libraries_report_every_loss_of_events_and_raise_no_false_alarm(
    seed, start_own_nats, consume
):
    """The Python, JavaScript and Go clients read through NATS restarts, purges and expiry.

    A false alarm costs a full reload, and a missed loss leaves a sink wrong permanently.
    """
    rng = random.Random(seed)
    stream = Stream(NatsCluster(start_own_nats, extra_config=_SLOW_CATCH_UP + nats_config()))
    stream.insert(5)

    def start(language, position):
        server = stream.cluster.server(rng.choice(NODES))
        return consume(server, [position], languages=[language])[0]

    sinks = [Sink(language, stream, start) for language in ("python", "javascript", "go") * 2]
    operator = Operator(stream, sinks, rng)
    removals = [operator.expire, operator.purge_read_events, operator.purge_unread_events]
    changes = [operator.restart_servers, operator.change_replicas, operator.change_retention]
    plan = [(action, operator.work) for action in (*changes, *removals)]
    plan += [(action, operator.idle) for action in removals]
    began_s = time.monotonic()
    for action, sequel in rng.sample(plan, len(plan)):
        print(f"seed {seed}, {time.monotonic() - began_s:.0f} s: {action.__name__}")
        action()
        sequel()
        operator.catch_up()
    assert {sink.language for sink in sinks if sink.losses} == {"python", "javascript", "go"}


@pytest.mark.nightly
def test_clients_fetch_large_payloads_while_new_object_store_replicas_catch_up(
    start_own_nats, consume
):
    """Payloads too large for a message are kept in a NATS object store, here scaled to 3 replicas.

    JetStream may serve a read from a new replica that doesn't have the payload yet. The client
    libraries must still deliver the document instead of reporting it as missing.
    """
    stream = Stream(NatsCluster(start_own_nats, extra_config=_SLOW_CATCH_UP + nats_config()))
    url, bucket = stream.cluster.url, PAYLOAD_BUCKET["name"]
    stream.ask(f"STREAM.CREATE.{bucket}", PAYLOAD_BUCKET)
    stream.fill(bucket, "$O.cs_payloads.C.earlier", _BACKLOG)
    documents = [{"_id": number} for number in range(10)]
    for number, key in enumerate(documents):
        event = json.dumps({"operationType": "insert", "documentKey": key, "fullDocument": key})
        reference = store_payload(url, str(number), event.encode(), chunk_bytes=50)
        publish_message(url, f"cs.users.insert.{number}", reference, {"Mnc-Payload": "objectstore"})
    consumers = consume(stream.cluster.server("n1"))
    stream.ask(f"STREAM.UPDATE.{bucket}", PAYLOAD_BUCKET | {"num_replicas": 3})
    consumers.run().expect("document", documents)


@pytest.mark.nightly
def test_clients_read_from_the_nats_node_that_leads_the_stream(start_own_nats, consume):
    """A NATS node with a lagging replica would stall a client library, or make events look lost.

    After the stream elects a new leader, the clients move their JetStream consumers to that node.
    """
    stream = Stream(NatsCluster(start_own_nats, extra_config=nats_config()))
    stream.insert(1)
    for name in NODES:
        consume(stream.cluster.server(name)).run().expect("id", [0])

    def are_on_the_leader():
        consumers = stream.ask("CONSUMER.LIST.cs")["consumers"] or ()
        hosts = [each.get("cluster", {}).get("leader") for each in consumers]
        return hosts == [stream.cluster.leader("cs")] * 9

    wait_until(are_on_the_leader, timeout_s=_TIMEOUT_S, what="consumers on the leader")
    stream.cluster.step_down("cs")
    wait_until(are_on_the_leader, timeout_s=_TIMEOUT_S, what="consumers on the next leader")
