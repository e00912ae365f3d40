"""The Kubernetes manifests are valid, unprivileged, and consistent with the connector."""

import copy
import json
import re
from base64 import b64decode

import pytest
from generate.helm_chart import FOLDER as CHART
from generate.monitoring.alerts import ALERTS
from tests.deploy.charts import EVERY_VALUE, application_chart, released_chart
from tests.deploy.checkout import dockerfile, output_of
from tests.deploy.kubelet import Kubelet
from tests.deploy.kubernetes import (
    create_restricted_namespace,
    define_operator_resources,
    listed,
    serve_kubernetes,
)
from tests.deploy.manifests import INSTANCE_LABELS, rendered, the
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc import __version__
from mnc.config import Settings, load_settings, setting_descriptions

_OVERLAYS = ["overlays/local", "overlays/production"]
_OPERATOR = "monitoring.coreos.com/v1"
_INSTANCES = 3
_PODS_TIMEOUT_S = 60.0

_CLOSING_S = 5
"""The shutdown time on top of draining: closing the clients and finishing HTTP responses."""

_REFUSED_FIELDS = "card # personal"

_OLD_VALUES = {
    "image": {"tag": "pinned"},
    "settings": {"MONGO_WATCH_COLLECTIONS": "orders", "NATS_STREAM_MAX_BYTES": 10737418240},
    "resources": {"limits": None},
    "monitoring": {"enabled": True},
    "postgresSink": {"enabled": True, "collections": ["orders"]},
}


@pytest.fixture(scope="module")  # an idle one would use CPU during all later tests
def _kubernetes(tmp_path_factory):
    with serve_kubernetes(tmp_path_factory.mktemp("kubernetes")):
        define_operator_resources()
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
@pytest.mark.parametrize(
    ("source", "others"), [("overlays/local", 2), ("overlays/production", 0), ("chart", 0)]
)
def test_kubernetes_accepts_the_manifests_and_creates_all_pods(source, others):
    """Each pod meets the restricted Pod Security Standard and has no service account token.

    The pods must be created in parallel, because no instance is ready until enough of them have
    formed a cluster.
    """
    namespace = source.rpartition("/")[2]
    made = [the("infra", "Namespace"), *(rendered(source) if source != "chart" else ())]
    made = copy.deepcopy([item for item in made if item["apiVersion"] != _OPERATOR])
    for manifest in made:
        key = "name" if manifest["kind"] == "Namespace" else "namespace"
        manifest["metadata"][key] = namespace
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": made})
    output_of("kubectl", "apply", "--validate=strict", "--filename=-", text=text)
    if source == "chart":
        output_of("helm", "install", "mnc", CHART, f"--namespace={namespace}")

    def pods():
        found = listed("pods", f"--namespace={namespace}")
        return len(found) == _INSTANCES + others and found

    try:
        found = wait_until(pods, timeout_s=_PODS_TIMEOUT_S, what="the pods")
    except AssertionError as error:
        error.add_note(output_of("kubectl", "get", "events", f"--namespace={namespace}"))
        raise
    labels = [pod["metadata"]["labels"].items() for pod in found]
    assert sum(INSTANCE_LABELS.items() <= each for each in labels) == _INSTANCES
    volumes = [volume for pod in found for volume in pod["spec"].get("volumes", [])]
    assert not [volume for volume in volumes if "projected" in volume]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
def test_an_upgrade_repairs_a_failed_installation_and_a_refusal_stops_at_its_first_pod(
    deploy, tmp_path
):
    """The installation lacks its pull secret. Later, mnc exits over a list of fields to hide."""
    namespace, deployment = create_restricted_namespace("repaired"), deploy()
    kubelet, pods = Kubelet(namespace, deployment, tmp_path), {"mnc-0", "mnc-1", "mnc-2"}

    def roll_out(option, *, updated, ready):
        options = (namespace, "--reset-then-reuse-values", f"--set={option}")
        output_of("helm", "upgrade", "--install", "mnc", CHART, *options)
        wait_until(lambda: kubelet.sync() == (updated, ready), timeout_s=120, what=option)

    settings = f"settings.RAFT_CLUSTER_SIZE=3,settings.RAFT_CLUSTER_NAME={deployment.database}"
    roll_out(settings, updated=pods, ready=set())
    roll_out("imagePullSecrets[0].name=login", updated=pods, ready=pods)
    working = {"mnc-0", "mnc-1"}
    roll_out(f"settings.MONGO_EXCLUDE_FIELDS={_REFUSED_FIELDS}", updated={"mnc-2"}, ready=working)
    refusing = kubelet.connectors["mnc-2"]
    wait_until(lambda: not refusing.is_alive, what="the refusal")
    assert refusing.terminate() == 2
    for collection in deployment.collections:
        deployment.db[collection].insert_one({})
    assert deployment.oracle.report(timeout_s=60).is_exact
    assert kubelet.sync() == ({"mnc-2"}, working)


@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
def test_kubernetes_accepts_every_value_of_the_chart_and_creates_all_pods():
    """The notes that Helm prints must name resources that exist."""
    namespace = create_restricted_namespace("everything")
    notes = output_of("helm", "install", "shop", CHART, namespace, "--values", EVERY_VALUE)
    wait_until(lambda: len(listed("pods", namespace)) == 5, timeout_s=_PODS_TIMEOUT_S, what="pods")
    (pod,) = re.findall(r"exec (\S+) -- mnc check", notes)
    (sink,) = re.findall(
        r"exec (\S+) -- mnc-postgres --verify '--schema=shop' '--' 'orders'", notes
    )
    output_of("kubectl", "get", namespace, f"pod/{pod}", sink)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
@pytest.mark.parametrize("reuses_values", [False, *variants(True)])
def test_an_upgrade_from_the_last_release_and_its_rollback_keep_the_workloads(
    reuses_values, tmp_path
):
    """With a pinned image, only the settings' checksum may change."""
    namespace = create_restricted_namespace(f"reuse-{reuses_values}".lower())
    values = _values_option(_OLD_VALUES, tmp_path)
    output_of("helm", "install", "shop", released_chart(), namespace, values)
    before = _specs(namespace)
    option = "--reset-then-reuse-values" if reuses_values else values
    output_of("helm", "upgrade", "shop", CHART, namespace, option)
    after = _specs(namespace)
    old, new = (specs["StatefulSet", "shop"]["template"] for specs in (before, after))
    new["metadata"]["annotations"] = old["metadata"]["annotations"]
    assert after == before
    output_of("helm", "rollback", "shop", "1", namespace)
    assert _specs(namespace) == before


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
def test_an_upgrade_without_the_values_fails_instead_of_watching_nothing(tmp_path):
    namespace = create_restricted_namespace("no-values")
    output_of("helm", "install", "shop", CHART, namespace, _values_option(_OLD_VALUES, tmp_path))
    before = _specs(namespace)
    with pytest.raises(AssertionError, match=r"watches orders.* set settings.MONGO_WATCH_COLL"):
        output_of("helm", "upgrade", "shop", CHART, namespace, "--reset-values")
    assert _specs(namespace) == before


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.usefixtures("_kubernetes")
def test_a_dependency_can_be_upgraded_from_the_last_release_and_rolled_back(tmp_path):
    """The StatefulSet's selector and claims can't be changed."""
    namespace = create_restricted_namespace("dependency")
    old = application_chart(tmp_path / "old", dependency=released_chart())
    new = application_chart(tmp_path / "new")
    # Without the override, the application's Service and account would clash with mnc's.
    values = _values_option({"fullnameOverride": "application", "mnc": _OLD_VALUES}, tmp_path)
    output_of("helm", "install", "shop", old, namespace, values)
    before = _specs(namespace)
    output_of("helm", "upgrade", "shop", new, namespace, values)
    old_set, new_set = (specs["StatefulSet", "shop"] for specs in (before, _specs(namespace)))
    assert new_set["template"]["metadata"]["labels"]["mnc/connector"] == "shop"
    assert new_set | {"template": None} == old_set | {"template": None}
    output_of("helm", "rollback", "shop", "1", namespace)
    assert _specs(namespace) == before


@pytest.mark.parametrize("folder", _OVERLAYS)
def test_the_pod_spec_matches_the_container_image(folder):
    """The user, volume and port match the Dockerfile, and the probes use /livez and /readyz.

    The pod keeps its Raft name and volume across restarts, and its grace period covers a shutdown.
    """
    pod, container = _instance(folder)
    user, group = re.findall(r"^USER (\d+):(\d+)$", dockerfile(), re.MULTILINE)[0]
    assert pod["securityContext"]["runAsUser"] == int(user)
    assert pod["securityContext"]["fsGroup"] == int(group)
    assert container["securityContext"]["readOnlyRootFilesystem"] is True
    state = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}["state"]
    assert f"RAFT_LOG_PATH={state}\n" in dockerfile()
    assert f"VOLUME {state}\n" in dockerfile()
    assert f"EXPOSE {container['ports'][0]['containerPort']}\n" in dockerfile()
    (claim,) = the(folder, "StatefulSet")["spec"]["volumeClaimTemplates"]
    assert claim["metadata"]["name"] == "state"
    (name,) = [item for item in container["env"] if item["name"] == "RAFT_NODE_NAME"]
    assert name["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
    assert container["livenessProbe"]["httpGet"]["path"] == "/livez"
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz?rollout"
    shutdown_s = Settings.model_fields["shutdown_timeout_s"].default
    assert pod["terminationGracePeriodSeconds"] >= shutdown_s + _CLOSING_S


@pytest.mark.parametrize("folder", _OVERLAYS)
def test_the_pod_environment_contains_only_valid_settings(folder, tmp_path):
    """Every variable is a known setting, and its value passes mnc's validation."""
    environ = _environ(folder, secrets=tmp_path)
    names = {row.name for row in setting_descriptions()}
    assert {name.removesuffix("_FILE") for name in environ} <= names
    for name, value in _secrets(folder).items():
        (tmp_path / name).write_text(value)
    settings = load_settings({**environ, "RAFT_NODE_NAME": "mnc-0"})
    assert settings.raft_node_name == "mnc-0"
    assert settings.nats_stream_max_age is None, "an upgrade would delete older events"
    assert (settings.nats_new_stream_max_age is not None) == folder.endswith("production")
    assert the(folder, "StatefulSet")["spec"]["replicas"] >= settings.raft_cluster_size


@pytest.mark.parametrize("folder", _OVERLAYS)
def test_all_pod_selectors_use_the_labels_of_the_mnc_instances(folder):
    """The Service, disruption budget, network policies and topology spread select only mnc."""
    own = [item for item in rendered(folder) if item["metadata"].get("labels") == INSTANCE_LABELS]
    selectors = re.findall(
        r'(?<!"namespaceSelector": {)"(?:matchLabels|selector)": ({[^{}]*})', json.dumps(own)
    )
    assert len(selectors) >= 6
    assert set(selectors) == {json.dumps(INSTANCE_LABELS)}


def test_the_development_replica_set_has_the_name_that_its_clients_use():
    """A client with another `replicaSet` never connects, even with `directConnection`."""
    (mongodb,) = the("infra", "StatefulSet", "mongodb")["spec"]["template"]["spec"]["containers"]
    assert mongodb["args"][:2] == ["--replSet", "tilt"]
    assert '_id: "tilt"' in mongodb["startupProbe"]["exec"]["command"][-1]
    assert _secrets("overlays/local")["mongo-uri"].endswith("?replicaSet=tilt")


def test_the_production_overlay_contains_no_secret():
    """The operator creates the Secret, so the overlay doesn't even include a sample."""
    assert [item for item in rendered("overlays/production") if item["kind"] == "Secret"] == []


def test_the_production_overlay_spreads_instances_across_nodes():
    """A node that fails or is drained takes down only one instance."""
    pod, _ = _instance("overlays/production")
    (hosts,) = [
        spread["whenUnsatisfiable"]
        for spread in pod["topologySpreadConstraints"]
        if spread["topologyKey"] == "kubernetes.io/hostname"
    ]
    assert hosts == "DoNotSchedule"
    budget = the("overlays/production", "PodDisruptionBudget")["spec"]
    assert budget["maxUnavailable"] == 1


def test_the_production_image_tag_is_the_package_version():
    """The manifests in a checkout must deploy the code of that checkout."""
    _, container = _instance("overlays/production")
    assert container["image"].rpartition(":")[2] == __version__


def test_alerts_and_the_dashboard_are_deployed():
    (group,) = the("overlays/production", "PrometheusRule")["spec"]["groups"]
    assert [rule["alert"] for rule in group["rules"]] == [alert.name for alert in ALERTS]
    dashboard = the("overlays/production", "ConfigMap", "mnc-dashboard")
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert json.loads(dashboard["data"]["dashboard.json"])["title"] == "mnc"


def _values_option(values, folder):
    (folder / "values.json").write_text(json.dumps(values))
    return f"--values={folder / 'values.json'}"


def _specs(namespace):
    """Return the live spec of each workload, Service, budget and policy, by kind and name."""
    kinds = "statefulsets,deployments,services,poddisruptionbudgets,networkpolicies"
    found = listed(kinds, namespace)
    return {(each["kind"], each["metadata"]["name"]): each["spec"] for each in found}


def _instance(folder):
    pod = the(folder, "StatefulSet")["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    return pod, container


def _environ(folder, *, secrets):
    """Return a pod's environment, with the paths of mounted secrets redirected to `secrets`."""
    _, container = _instance(folder)
    config_map = the(folder, "ConfigMap")
    assert container["envFrom"] == [{"configMapRef": {"name": config_map["metadata"]["name"]}}]
    mounted = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}["secrets"]
    variables = {item["name"]: item["value"] for item in container["env"] if "value" in item}
    return {
        **config_map["data"],
        **{name: value.replace(mounted, str(secrets)) for name, value in variables.items()},
    }


def _secrets(folder):
    """Return the Secret that a pod mounts, or a sample for the production overlay."""
    pod, _ = _instance(folder)
    (volume,) = [volume for volume in pod["volumes"] if volume["name"] == "secrets"]
    if folder == "overlays/production":
        assert volume["secret"]["secretName"] == "mnc"
        return {
            "mongo-uri": "mongodb://db.example.com/shop",
            "nats-server-url": "tls://example.com",
        }
    secret = the(folder, "Secret")
    assert volume["secret"]["secretName"] == secret["metadata"]["name"]
    return {name: b64decode(value).decode() for name, value in secret["data"].items()}
