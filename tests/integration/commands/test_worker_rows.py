"""A worker's row never looks healthy if the worker gets nothing, or if its state is unknown."""

import json

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.nats_cluster import NatsCluster, deploy_replicated
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker


def _listed(deployment):
    """Return the command's rows by name; none while NATS elects its leaders."""
    lines = deployment.run("workers", "--json").stdout.splitlines()
    return {it["name"]: it for it in map(json.loads, lines)}


def _served(connector):
    streams = connector.get("/status").json().get("streams", ())
    return {(usage["stream"], it["name"]): it for usage in streams for it in usage["workers"]}


def _add_consumer(deployment, name, subject, *, stream=None, **config):
    stream = stream or deployment.stream
    config |= {"durable_name": name, "filter_subject": f"{stream}.{subject}"}
    body = {"stream_name": stream, "config": {"ack_policy": "explicit", **config}}
    answer = ask_jetstream(deployment.nats_url, f"CONSUMER.CREATE.{stream}.{name}", body)
    assert "error" not in answer, answer
    return answer


def _diagnoses(connector):
    return {key: it["diagnosis"] for key, it in _served(connector).items() if it["diagnosis"]}


@pytest.mark.short_timers("watches")
@pytest.mark.one_stream
@pytest.mark.one_partition  # without a marker, only the default subjects are recognised
def test_the_row_of_a_worker_says_that_its_collection_has_moved_to_another_stream(
    deploy, start_own_nats, tmp_path
):
    """The worker's namesake in the new stream is served, and so is another collection's reader."""
    config = tmp_path / "mnc.toml"
    config.write_text("")
    deployment = deploy(
        nats_server=start_own_nats(), collections=("users", "orders"), MNC_CONFIG=str(config)
    )
    old, connector = deployment.stream, deployment.start_ready()
    deployment.db.users.insert_one({"_id": 1})
    with RunningWorker(deployment) as worker:
        worker.wait_for([1])
    _add_consumer(deployment, "everything", ">")
    _add_consumer(deployment, "shipping", "orders.>")
    connector.terminate()
    config.write_text('collections = [{match = "users", nats_stream_name = "audit"}]')
    connector = deployment.start_ready()
    _add_consumer(deployment, "mailer", "users.>", stream="audit")

    why = "cut off; gets no new changes of users: with these settings, users is published to stream"
    expected = dict.fromkeys([(old, "mailer"), (old, "everything")], f"{why} audit")
    wait_until(lambda: len(_served(connector)) == 4, timeout_s=60, what="all rows")
    wait_until(lambda: "consumer_cut_off" in connector.get("/status").text, what="the problem")
    assert (old, "mailer") in _diagnoses(connector)
    wait_until(lambda: _diagnoses(connector) == expected, timeout_s=60, what="the diagnoses")

    def listed():
        rows = map(json.loads, deployment.run("workers", "--json").stdout.splitlines())
        return {(it["stream"], it["name"]): it["diagnosis"] for it in rows if it["diagnosis"]}

    assert listed() == expected
    assert why in deployment.run("workers", "show", "mailer", "--stream", old).stdout

    connector.terminate()  # later, the old marker expires
    ask_jetstream(deployment.nats_url, f"STREAM.PURGE.{old}", {"filter": f"{old}_position.users"})
    assert listed()[old, "mailer"] == f"{why} audit"
    del deployment.settings["MONGO_URI"]
    assert listed() == {}


def test_the_command_says_that_new_subjects_cut_a_consumer_off_only_if_it_has_the_settings(deploy):
    """Without NATS_SUBJECT, it would compare a healthy consumer with the default subjects."""
    subject = "{stream}.{operation}.{collection}.{id}"
    deployment = deploy(collections=("users",), make_stream=False, NATS_SUBJECT=subject)
    connector = deployment.start_ready()
    deployment.db.users.insert_one({})
    wait_until(lambda: connector.counted("events_published") == 1, what="the event")
    _add_consumer(deployment, "report", "insert.users.*")
    assert _listed(deployment)["report"]["diagnosis"] == ""
    del deployment.settings["NATS_SUBJECT"]
    assert "report: cut off; " in deployment.run("workers").stderr
    del deployment.settings["MONGO_WATCH_COLLECTIONS"]
    assert _listed(deployment)["report"]["diagnosis"] == ""


@pytest.mark.short_timers("watches")
def test_an_offline_consumer_is_listed_by_its_name_and_with_an_unknown_state(
    deploy, start_own_nats
):
    """NATS lists it without a name and with zeros. A new instance never saw its backlog."""
    cluster = NatsCluster(start_own_nats)
    deployment = deploy_replicated(cluster, deploy)
    key, connector = (deployment.stream, "report"), deployment.start_ready()
    collection = deployment.collections[0]
    host = _add_consumer(deployment, "report", f"{collection}.>", num_replicas=1)["cluster"]
    deployment.db[collection].insert_many({} for _ in range(5))

    def wait_for(state, backlog):
        def is_served():
            rows = [(key, it["state"], it["backlog"]) for key, it in _served(connector).items()]
            return rows == [(key, state, backlog)]

        wait_until(is_served, timeout_s=90, what=f"the state {state}")

    wait_for("not running", 5)
    cluster.stop(host["leader"])
    wait_for("unknown", 5)
    ((name, row),) = wait_until(lambda: _listed(deployment), timeout_s=90, what="a row").items()
    assert (name, row["state"], row["collections"]) == ("report", "unknown", [collection])
    assert "no answer from the consumer report" in row["diagnosis"]
    assert "state\tunknown\nbacklog\t-\n" in deployment.run("workers", "show", "report").stdout

    connector.terminate()
    connector = deployment.start_ready()
    wait_for("unknown", 0)
    series = [it for it in connector.get("/metrics").text.splitlines() if '="report"' in it]
    assert [it.partition("{")[0] for it in series if "backlog" in it or "_age_" in it] == []
    assert any('state="unknown"' in it for it in series)
    cluster.come_back(host["leader"])
    wait_for("not running", 5)


@pytest.mark.short_timers("watches")
def test_the_state_of_a_worker_is_unknown_while_nats_is_down(deploy, start_own_nats):
    """The worker may have stopped since, so "caught up" would be a guess."""
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=("users",))
    connector = deployment.start_ready()

    def wait_for(*states):
        def is_served():
            return [it["state"] in states for it in _served(connector).values()] == [True]

        wait_until(is_served, timeout_s=60, what=f"a state in {states}")

    deployment.db.users.insert_one({"_id": 1})
    with RunningWorker(deployment) as worker:
        worker.wait_for([1])
        wait_for("caught up")
    server.stop()
    wait_for("unknown")
    start_own_nats(server.data_dir, port=server.port)
    wait_for("caught up", "not running")
