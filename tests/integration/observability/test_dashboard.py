"""The dashboard's queries, in a Prometheus that scrapes two connectors and another program."""

import json
import re

import httpx
import pytest
from generate.monitoring.files import FOLDER
from tests.support.missing import require_program
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import ServerProcess, on_any_port

_DASHBOARD = json.loads((FOLDER / "dashboard.json").read_text())
_OF_PROCESSES = ("Memory", "CPU cores", "Uptime", "Open files")


@on_any_port
def _start_prometheus(folder, targets, *, port=0):
    """Scrape the ports in `targets` with their labels. The port None is Prometheus's own."""
    static = [
        {"targets": [f"127.0.0.1:{target or port}"], "labels": labels} for target, labels in targets
    ]
    config = {
        "global": {"scrape_interval": "500ms"},
        "scrape_configs": [{"job_name": "mnc", "static_configs": static}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))
    command = [
        require_program("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'metrics'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    server = ServerProcess("prometheus", command, port=port, data_dir=folder)
    server.wait_until(lambda: server.has_logged("Server is ready"))
    return server


class _Grafana:
    """Substitutes the dashboard's variables, and asks Prometheus."""

    def __init__(self, client, **chosen):
        self._client = client
        self._values = {"__rate_interval": "1m", "job": "mnc", "collection": ".*", **chosen}

    def query(self, text):
        text = re.sub(r"\$([a-z_]+)", lambda variable: self._values[variable[1]], text)
        response = self._client.get("/api/v1/query", params={"query": text})
        assert response.is_success, response.text
        return response.json()["data"]["result"]

    def options(self, name):
        (variable,) = [each for each in _DASHBOARD["templating"]["list"] if each["name"] == name]
        series, label = re.findall(r"label_values\((.+), (\w+)\)", variable["query"]["query"])[0]
        return {line["metric"].get(label) for line in self.query(series)} - {None}

    def panels(self):
        """Return the lines of each panel, by its title."""
        return {
            panel["title"]: [line for each in panel["targets"] for line in self.query(each["expr"])]
            for panel in _DASHBOARD["panels"]
            if panel["type"] != "row"
        }


def _values(lines):
    return [float(line["value"][1]) for line in lines]


def _labels(lines, name):
    return {line["metric"][name] for line in lines if name in line["metric"]}


@pytest.mark.parametrize(
    ("own", "other"),
    [
        (("shop", "mnc"), ("shop", "mnc-audit")),
        *variants((("shop", "mnc"), ("staging", "mnc")), (("", ""), ("", "audit"))),
    ],
    ids=["one namespace", "two namespaces", "outside Kubernetes"],
)
def test_the_dashboard_shows_only_the_chosen_connector(own, other, make_world, request, tmp_path):
    """No panel shows another connector, its sink or another program, even when ours is dead."""
    require_program("prometheus")
    targets, connectors = [], []
    for (namespace, service), collection in ((own, "users"), (other, "movies")):
        world = make_world(collections=(collection,), RAFT_CLUSTER_NAME=collection)
        connectors.append(world.deployment.start_ready())
        sink = world.monitored_sink(collection)
        world.deployment.db[collection].insert_one({})
        of_sink = {"pod": f"{service}-postgres-sink-5d9c7-x"} if namespace else {"service": service}
        targets += [
            (connectors[-1].get("/livez").url.port, {"namespace": namespace, "service": service}),
            (sink.http_port, {"namespace": namespace, "job": "mnc-postgres-sink", **of_sink}),
        ]
    targets.append((None, targets[0][1]))  # another program, with the very same labels
    prometheus = _start_prometheus(tmp_path, targets)
    request.addfinalizer(prometheus.kill)
    with httpx.Client(base_url=f"http://127.0.0.1:{prometheus.port}", trust_env=False) as client:
        grafana = _Grafana(client, namespace=own[0], service=own[1])
        rates = (
            "rate(process_cpu_seconds_total[1m]) or rate(mnc_postgres_changes_applied_total[1m])"
        )
        wait_until(
            lambda: len(grafana.query(rates)) == len(targets), timeout_s=60, what="two scrapes"
        )

        panels = grafana.panels()
        lines = [line for panel in panels.values() for line in panel]
        instance = {f"127.0.0.1:{targets[0][0]}"}
        assert _labels(lines, "instance") == instance
        assert all(_labels(panels[title], "instance") == instance for title in _OF_PROCESSES)
        assert _labels(lines, "collection") == _labels(lines, "table") == {"users"}
        assert grafana.options("collection") == {"users"}
        for title in ("Instances up", "Instances by version", "Capturing", "Sinks up"):
            assert _values(panels[title]) == [1], title
        titles = list(panels)
        assert all(panels[title] for title in titles[titles.index("Sinks up") :])

        connectors[0].kill()
        wait_until(lambda: grafana.query("up == 0"), what="a failed scrape")
        panels = grafana.panels()
        assert _values(panels["Instances up"]) == [0]
        assert panels["Capturing"] == panels["Memory"] == []
        assert grafana.options("namespace") == {own[0], other[0]} - {""}
        assert grafana.options("service") >= {own[1]} - {""}
        chosen = _Grafana(client, namespace=other[0], service=other[1]).panels()
        assert _values(chosen["Instances up"]) == _values(chosen["Capturing"]) == [1]
