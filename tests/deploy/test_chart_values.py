"""The Helm chart's conventional values, its monitoring, and its use as a dependency."""

import json
import re
from collections import Counter

import pytest
import yaml
from generate.helm_chart import FOLDER
from tests.deploy.charts import (
    EVERY_VALUE,
    application_chart,
    documented,
    templated,
)
from tests.deploy.checkout import ROOT, output_of
from tests.deploy.manifests import only, production_copy, rendered, selects
from tests.support.missing import require_program

_EVERYTHING = yaml.safe_load(EVERY_VALUE.read_text())
_SINK = {"enabled": True, "collections": ["orders"]}
_ALL_PARTS = {"postgresSink": _SINK, "monitoring": {"enabled": True}}
_WORKLOADS = ("StatefulSet", "Deployment")
_FOR_PROMETHEUS = ("ServiceMonitor", "PodMonitor", "PrometheusRule")


@pytest.fixture(scope="module")
def everything(tmp_path_factory):
    return templated(_EVERYTHING, tmp_path_factory.mktemp("everything"))


def _pod(manifests, kind):
    return only(manifests, kind)["spec"]["template"]


def _identity(manifest):
    return manifest["kind"], manifest["metadata"]["name"]


def _selectors(manifest):
    """Return the selectors with which a resource acts on pods or Services that it doesn't own."""
    spec = manifest.get("spec", {})
    if manifest["kind"] in _WORKLOADS:
        spreads = spec["template"]["spec"].get("topologySpreadConstraints", [])
        return [spread["labelSelector"] for spread in spreads]
    return [spec[key] for key in ("selector", "podSelector") if key in spec]


def _assert_each_selects_one_workload(manifests):
    """Assert that each selector matches the pods of one workload, and at most one Service."""
    workloads = [each for each in manifests if each["kind"] in _WORKLOADS]
    pods = [each["spec"]["template"]["metadata"]["labels"] for each in workloads]
    services = [each["metadata"]["labels"] for each in manifests if each["kind"] == "Service"]
    for manifest in manifests:
        for selector in _selectors(manifest):
            assert sum(selects(selector, labels) for labels in pods) == 1, _identity(manifest)
            assert sum(selects(selector, labels) for labels in services) <= 1, _identity(manifest)


def _admitted_namespaces(manifests):
    return [
        source["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"]
        for manifest in manifests
        if manifest["kind"] == "NetworkPolicy"
        for source in manifest["spec"]["ingress"][0]["from"]
        if "namespaceSelector" in source
    ]


def test_helm_lint_finds_nothing():
    require_program("helm")
    output_of("helm", "lint", "--strict", FOLDER)
    output_of("helm", "lint", "--strict", FOLDER, "--values", EVERY_VALUE)


def test_each_value_has_a_comment_and_is_tested():
    text = (FOLDER / "values.yaml").read_text()
    defaults = yaml.safe_load(text)
    schema = json.loads((FOLDER / "values.schema.json").read_text())
    assert schema["properties"].keys() - {"global"} == defaults.keys()
    assert defaults.keys() == _EVERYTHING.keys()
    assert defaults["postgresSink"].keys() == _EVERYTHING["postgresSink"].keys()
    for name, default in defaults.items():
        has_commented_keys = isinstance(default, dict) and f"\n{name}:\n  # " in text
        assert has_commented_keys or re.search(rf"(?m)^#.*\n{name}:", text), name


@pytest.mark.parametrize("kind", _WORKLOADS)
def test_mnc_and_the_sink_share_the_values_for_images_labels_and_scheduling(everything, kind):
    pod = _pod(everything, kind)
    spec, container = pod["spec"], pod["spec"]["containers"][0]
    for name in [
        "imagePullSecrets",
        "nodeSelector",
        "tolerations",
        "affinity",
        "priorityClassName",
    ]:
        assert spec[name] == _EVERYTHING[name]
    assert container["image"] == f"registry.test/mnc@{_EVERYTHING['image']['digest']}"
    assert container["imagePullPolicy"] == "Always"
    assert _EVERYTHING["podLabels"].items() <= pod["metadata"]["labels"].items()
    assert _EVERYTHING["podAnnotations"].items() <= pod["metadata"]["annotations"].items()
    assert spec["securityContext"].items() >= {("runAsUser", 1000680000), ("runAsNonRoot", True)}
    assert container["securityContext"]["readOnlyRootFilesystem"] is False
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    own_pods = {"labelSelector": only(everything, kind)["spec"]["selector"]}
    (spread,) = _EVERYTHING["topologySpreadConstraints"]
    assert spec["topologySpreadConstraints"] == [spread | own_pods]


@pytest.mark.parametrize(
    ("kind", "values", "other"),
    [
        ("StatefulSet", _EVERYTHING, "sink"),
        ("Deployment", _EVERYTHING["postgresSink"], "connector"),
    ],
)
def test_mnc_and_the_sink_share_no_value_that_can_carry_credentials(
    everything, kind, values, other
):
    spec = _pod(everything, kind)["spec"]
    container, *others = spec["containers"]
    assert (spec["initContainers"], others) == (values["initContainers"], values["extraContainers"])
    for name in ("env", "envFrom", "volumeMounts"):
        assert container[name][-1:] == values[name]
    assert values["volumes"][0] in spec["volumes"]
    assert other not in json.dumps([container["envFrom"], spec["volumes"]])
    wanted = values["serviceAccount"]
    (account,) = [each for each in everything if _identity(each)[1] == spec["serviceAccountName"]]
    assert _identity(account) == ("ServiceAccount", wanted["name"])
    assert (
        account["metadata"]["annotations"]
        == _EVERYTHING["commonAnnotations"] | wanted["annotations"]
    )
    assert spec["automountServiceAccountToken"] is wanted["automount"]


def test_the_sink_can_differ_from_mnc(tmp_path):
    shared = {"nodeSelector": {"pool": "data"}, "tolerations": [{"operator": "Exists"}]}
    own = {"nodeSelector": {"disk": "ssd"}, "tolerations": [], "podSecurityContext": {"fsGroup": 7}}
    manifests = templated(shared | {"postgresSink": _SINK | own}, tmp_path)
    spec = _pod(manifests, "Deployment")["spec"]
    assert spec["nodeSelector"] == {"disk": "ssd"}
    assert "tolerations" not in spec
    assert spec["securityContext"].items() >= {("fsGroup", 7), ("runAsNonRoot", True)}
    assert shared.items() <= _pod(manifests, "StatefulSet")["spec"].items()


def test_the_common_labels_and_annotations_and_the_full_name_reach_every_resource(everything):
    pods = [_pod(everything, kind) for kind in _WORKLOADS]
    for manifest in [*everything, *pods]:
        assert _EVERYTHING["commonLabels"].items() <= manifest["metadata"]["labels"].items()
    for manifest in everything:
        assert manifest["metadata"]["annotations"]["owner"] == "data", _identity(manifest)
    names = {name for kind, name in map(_identity, everything) if kind != "ServiceAccount"}
    assert all(name.startswith("shop-cdc") for name in names)


def test_the_users_labels_change_no_selector_and_no_volume_claim(tmp_path):
    """Kubernetes would reject the upgrade that adds such a label."""
    labels = {"team": "data", "app.kubernetes.io/name": "shop", "app.kubernetes.io/instance": "x"}
    plain = templated(_ALL_PARTS, tmp_path)
    labelled = templated(_ALL_PARTS | {"commonLabels": labels, "podLabels": labels}, tmp_path)
    _assert_each_selects_one_workload(labelled)
    for kind in _WORKLOADS:
        before, after = (only(each, kind)["spec"] | {"template": 0} for each in (plain, labelled))
        assert before == after


@pytest.mark.parametrize(("is_dependency", "nothing"), [(False, None), (True, "")])
def test_the_fixed_user_and_group_can_be_removed_for_openshift(tmp_path, is_dependency, nothing):
    removed = dict.fromkeys(["runAsUser", "runAsGroup", "fsGroup"], nothing)
    values = {"podSecurityContext": removed, "postgresSink": _SINK}
    if is_dependency:
        manifests = templated({"mnc": values}, tmp_path, chart=application_chart(tmp_path))
    else:
        manifests = templated(values, tmp_path)
    assert "10001" not in json.dumps(manifests)
    assert json.dumps(manifests).count('"runAsNonRoot": true') == len(_WORKLOADS)


def test_the_policies_the_accounts_and_the_dashboard_can_be_switched_off(tmp_path):
    """Even a policy that only admits Prometheus would block all other ingress."""
    values = {
        "networkPolicy": {"enabled": False},
        "serviceAccount": {"create": False, "name": "existing"},
        "postgresSink": _SINK | {"serviceAccount": {"create": False}},
        "monitoring": {"enabled": True, "dashboard": {"enabled": False}},
    }
    manifests = templated(values, tmp_path)
    kinds = Counter(manifest["kind"] for manifest in manifests)
    assert [kinds["NetworkPolicy"], kinds["ServiceAccount"], kinds["ConfigMap"]] == [0, 0, 1]
    accounts = [_pod(manifests, kind)["spec"]["serviceAccountName"] for kind in _WORKLOADS]
    assert accounts == ["existing", "default"]


def test_a_disabled_chart_deploys_nothing(tmp_path):
    assert templated(_EVERYTHING | {"enabled": False}, tmp_path) == []


def test_the_documented_steps_let_the_usual_prometheus_load_the_alerts(tmp_path):
    values, additions = documented("Prometheus on Kubernetes")
    overlay = production_copy(tmp_path)
    kustomization = yaml.safe_load(overlay.read_text())
    additions["resources"] = ["../../postgres-sink", "../../postgres-sink/monitoring"]
    for key, entries in additions.items():
        kustomization.setdefault(key, []).extend(entries)
    overlay.write_text(yaml.safe_dump(kustomization))
    for manifests in (
        templated(values | {"postgresSink": _SINK}, tmp_path),
        rendered(overlay.parent),
    ):
        for kind in _FOR_PROMETHEUS:
            assert only(manifests, kind)["metadata"]["labels"]["release"] == "prometheus"
        assert _admitted_namespaces(manifests) == ["observability"] * len(_WORKLOADS)
        _assert_each_selects_one_workload(manifests)


@pytest.mark.parametrize(
    ("kind", "values"), [("StatefulSet", _EVERYTHING), ("Deployment", _EVERYTHING["postgresSink"])]
)
def test_the_timings_of_a_probe_are_merged_with_its_defaults(everything, kind, values):
    container = _pod(everything, kind)["spec"]["containers"][0]
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert values[probe].items() <= container[probe].items()
        assert container[probe]["httpGet"]["port"] == "http"
    assert container["livenessProbe"]["periodSeconds"] == 10


def test_egress_takes_rules_and_single_ports(everything):
    (policy,) = [it for it in everything if _identity(it) == ("NetworkPolicy", "shop-cdc")]
    rule, port = _EVERYTHING["egress"]
    assert policy["spec"]["egress"][1:] == [{"ports": [port]}, rule]


def test_only_extra_objects_that_are_strings_are_rendered_as_templates(tmp_path):
    """Helm would replace the placeholders of an ExternalSecret with nothing."""
    uri = "mongodb://{{ .user }}:{{ .password | urlquery }}@mongo-0/shop"
    external = {"apiVersion": "external-secrets.io/v1", "kind": "ExternalSecret"}
    external |= {
        "metadata": {"name": "a"},
        "spec": {"target": {"template": {"data": {"uri": uri}}}},
    }
    text = "apiVersion: v1\nkind: Secret\nmetadata:\n  name: {{ .Release.Name }}-b"
    manifests = templated({"extraObjects": [external, text]}, tmp_path)
    assert external in manifests
    assert ("Secret", "mnc-b") in map(_identity, manifests)


def test_the_chart_ships_the_dashboard(everything):
    (data,) = [
        manifest["data"]
        for manifest in everything
        if selects({"grafana_dashboard": "1", "folder": "data"}, manifest["metadata"]["labels"])
    ]
    expected = (ROOT / ".k8s/components/monitoring/dashboard.json").read_text()
    assert json.loads(data["mnc.json"]) == json.loads(expected)


def test_as_a_dependency_the_chart_selects_none_of_the_applications_pods(tmp_path):
    """Both charts label their pods with the release's name, which existing releases rely on."""
    chart = application_chart(tmp_path)
    manifests = templated({"mnc": _ALL_PARTS}, tmp_path, chart=chart, release="shop")
    assert _identity(only(manifests, "StatefulSet")) == ("StatefulSet", "shop")
    _assert_each_selects_one_workload(manifests)


def test_the_documented_overrides_give_a_dependency_its_own_names(tmp_path):
    _, values = documented("Helm")
    values["mnc"] |= _ALL_PARTS
    manifests = templated(values, tmp_path, chart=application_chart(tmp_path), release="shop")
    assert max(Counter(map(_identity, manifests)).values()) == 1
    _assert_each_selects_one_workload(manifests)
    secret = _pod(manifests, "StatefulSet")["spec"]["volumes"][0]["secret"]
    assert secret["secretName"] == "shop-mnc"
    rules = json.dumps(only(manifests, "PrometheusRule")["spec"])
    assert set(re.findall(r"shop[a-z-]*?(?=-postgres|-?[^a-z-])", rules)) == {"shop-mnc"}


def test_releases_with_the_same_name_override_stay_apart(tmp_path):
    values = _ALL_PARTS | {"nameOverride": "mnc"}
    both = [*templated(values, tmp_path, release="a"), *templated(values, tmp_path, release="b")]
    assert max(Counter(map(_identity, both)).values()) == 1
    _assert_each_selects_one_workload(both)
