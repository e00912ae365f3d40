"""A worker's row never looks healthy if the worker gets nothing, or if its state is unknown."""

import json

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.nats_cluster import NatsCluster, deploy_replicated
from tests.support.waiting import wait_until


def _listed(deployment):
    """Return the command's rows by name; none while NATS elects its leaders."""
    lines = deployment.run("workers", "--json").stdout.splitlines()
    return {it["name"]: it for it in map(json.loads, lines)}


def _served(connector):
    streams = connector.get("/status").json().get("streams", ())
    return {(usage["stream"], it["name"]): it for usage in streams for it in usage["workers"]}


def _add_consumer(deployment, name, subject, **config):
    stream = deployment.stream
    config |= {"durable_name": name, "filter_subject": f"{stream}.{subject}"}
    body = {"stream_name": stream, "config": {"ack_policy": "explicit", **config}}
    answer = ask_jetstream(deployment.nats_url, f"CONSUMER.CREATE.{stream}.{name}", body)
    assert "error" not in answer, answer
    return answer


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
