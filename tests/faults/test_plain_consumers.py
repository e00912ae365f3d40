"""Ordinary durable JetStream consumers get a redelivery of every event that they NAK."""

import json
import time
from contextlib import closing
from functools import partial

import pytest
from tests.support.jetstream import ask_jetstream, last_of_subject, read_messages
from tests.support.nats_reader import Connection, request
from tests.support.waiting import wait_until


class _Worker:
    """Polls a consumer, so that no pull request waits when a marker arrives."""

    def __init__(self, url, stream, ack_policy, *, has_filter):
        self.name = f"{ack_policy}_{'filtered' if has_filter else 'unfiltered'}"
        self.rejected, self.handled = set(), set()
        self._url, self._stream, self._ack_policy = url, stream, ack_policy
        config = {"durable_name": self.name, "ack_policy": ack_policy, "ack_wait": 2 * 10**9}
        config["filter_subject"] = f"{stream}.>" if has_filter else ""
        body = {"stream_name": stream, "config": config}
        assert "error" not in ask_jetstream(url, f"CONSUMER.CREATE.{stream}.{self.name}", body)

    def work(self, *, is_broken=False):
        """Reject every seventh event once, or all of them."""
        for message in self._fetch():
            is_event = message.subject.startswith(f"{self._stream}.")
            number = int(message.subject.rpartition(".")[2]) if is_event else None
            if is_event and (is_broken or (number % 7 == 0 and number not in self.rejected)):
                self.rejected.add(number)
                request(self._url, message.reply, b"-NAK")
                continue
            self.handled |= {number} - {None}
            if not is_broken and (self._ack_policy != "all" or self.rejected <= self.handled):
                request(self._url, message.reply)

    def _fetch(self):
        with closing(Connection(self._url, 30)) as connection:
            subject = f"$JS.API.CONSUMER.MSG.NEXT.{self._stream}.{self.name}"
            connection.publish(subject, json.dumps({"batch": 10_000, "expires": 10**7}).encode())
            messages = []
            while "Status" not in (message := connection.receive()).headers:
                messages.append(message)
        return messages


@pytest.mark.short_timers("rollups", "retries")
def test_rejected_events_are_redelivered_despite_marker_cleanup_and_a_nats_restart(
    deploy, start_own_nats
):
    """Durable consumers with and without a subject filter NAK events, and must get them all again.

    mnc removes old markers with a JetStream rollup. NATS treats a rollup as a purge for consumers
    whose filter includes the markers, which could cancel their pending redeliveries.
    """
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=["users"])
    connector, stream, written = deployment.start_ready(), deployment.stream, set()
    workers = [
        _Worker(server.url, stream, ack_policy, has_filter=has_filter)
        for ack_policy in ("explicit", "all")
        for has_filter in (True, False)
    ]

    def have_handled(expected, *, writes=0, is_broken=False):
        for _ in range(writes):
            written.add(deployment.db.users.insert_one({"_id": len(written)}).inserted_id)
            time.sleep(0.1)
        for worker in workers:
            worker.work(is_broken=is_broken)
        return all(expected <= it.handled for it in workers)

    def has_rolled_up():
        markers = [it for it in read_messages(server.url, stream) if "_position." in it.subject]
        return have_handled(written) and len(markers) <= 20

    for _ in range(20):  # long enough for a rollup to become due
        assert not have_handled(written, writes=4, is_broken=True)
    server.stop()
    start_own_nats(server.data_dir, port=server.port)
    connector.wait_ready()
    wait_until(lambda: have_handled({*range(110)}, writes=2), timeout_s=60, what="redeliveries")
    wait_until(has_rolled_up, timeout_s=60, what="all events, and a rollup")
    report = deployment.run("check").stdout
    assert [f"consumer {it.name} " in report for it in workers] == [False, True] * 2
    deployment.finish(len(written))


_NO_LISTING = 'publish: {deny: "$JS.API.CONSUMER.LIST.*"}'
_NO_ADVISORIES = 'subscribe: {deny: "$JS.EVENT.>"}'


@pytest.mark.parametrize(
    ("permissions", "is_first"),
    [
        pytest.param("", False, id="all permissions"),
        pytest.param(_NO_LISTING, False, id="no listing"),
        pytest.param(f"{_NO_LISTING}, {_NO_ADVISORIES}", True, id="no optional permission"),
    ],
)
def test_a_new_consumer_without_a_subject_filter_gets_all_redeliveries(
    deploy, start_own_nats, permissions, is_first
):
    """The consumer is created while mnc is publishing, and at first NAKs every event.

    Removing old markers would cancel the redeliveries of a consumer without a filter, so mnc has to
    leave them in the stream. This must work even if mnc lacks the permission to list consumers.
    """
    users = f"{{user: mnc, password: a-password, permissions: {{{permissions}}}}}, {{user: test}}"
    server = start_own_nats(extra_config=f"authorization {{users: [{users}]}}\nno_auth_user: test")
    login = {"NATS_USER": "mnc", "NATS_PASSWORD": "a-password"}
    deployment = deploy(nats_server=server, collections=["users"], **login)
    connector, stream = deployment.start_ready(), deployment.stream
    add_worker = partial(_Worker, server.url, stream)
    if not is_first:
        add_worker("explicit", has_filter=True)
    workers = []
    for number in range(20):
        deployment.db.users.insert_one({"_id": number})
        subject = f"{stream}.users.insert.{number}"
        wait_until(partial(last_of_subject, server.url, stream, subject), what="the event")
        if number == 9:
            workers = [add_worker(it, has_filter=False) for it in ("explicit", "all")]
        for worker in workers:
            worker.work(is_broken=True)

    def have_handled_all():
        return all(it.work() or it.handled == {*range(20)} for it in workers)

    wait_until(have_handled_all, what="redeliveries")
    assert sum("_position." in it.subject for it in read_messages(server.url, stream)) > 10
    assert not connector.log("nats.permission_denied")
    deployment.finish(20)
