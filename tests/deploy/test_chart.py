"""The Helm chart deploys the same resources as kustomize, and rejects unknown settings."""

import json
import re
import subprocess

import jsonschema
import pytest
import yaml
from generate.helm_chart import FOLDER, files
from generate.monitoring.alerts import groups
from tests.deploy.charts import templated
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import production_copy, rendered, the
from tests.support.manual import code_blocks

_VALUES = yaml.safe_load((FOLDER / "values.yaml").read_text())
_SCHEMA = json.loads((FOLDER / "values.schema.json").read_text())
_SINK = {"enabled": True, "collections": ["orders"]}


def _deployed(values, folder, *options):
    return _by_kind(templated(values, folder, *options))


def _by_kind(manifests):
    return {manifest["kind"]: manifest for manifest in manifests}


def test_the_chart_is_up_to_date():
    """`python -m generate` writes its version and its settings."""
    made = files()
    assert made == {path: path.read_text() for path in made}


def test_the_chart_deploys_the_same_resources_as_kustomize(tmp_path):
    """The Helm chart and the kustomize base render equivalent manifests, so users can switch."""
    image = {"repository": "mnc", "tag": "x"}
    settings = {"NATS_NEW_STREAM_MAX_AGE": None, **the("base", "ConfigMap")["data"]}
    values = {"image": image, "settings": settings, "spreadOverNodes": "ScheduleAnyway"}
    chart = _deployed(values, tmp_path)
    del chart["StatefulSet"]["spec"]["template"]["metadata"]["annotations"]
    # kustomize adds a hash to the name of the ConfigMap.
    base = re.sub(r"\bmnc-[0-9a-z]{10}\b", "mnc", json.dumps(rendered("base")))
    assert chart == _by_kind(json.loads(base.replace('"image": "mnc"', '"image": "mnc:x"')))


def test_setting_values_reach_the_config_map_unchanged(tmp_path):
    """By default, Helm would render a large number in scientific notation."""
    settings = {"NATS_STREAM_MAX_BYTES": 10737418240, "NATS_CLOUDEVENTS": True}
    found = _deployed({"settings": settings}, tmp_path)["ConfigMap"]["data"]
    written = {"NATS_STREAM_MAX_BYTES": "10737418240", "NATS_CLOUDEVENTS": "true"}
    assert written.items() <= found.items()


@pytest.mark.parametrize("options", [(), ("--is-upgrade",)])
def test_the_only_default_setting_is_the_max_age_of_a_new_stream(tmp_path, options):
    """An upgrade needs it too, because the stream doesn't exist yet if the installation failed.

    NATS_STREAM_MAX_AGE also applies to existing streams, so as a default it would delete events.
    """
    data = _deployed({}, tmp_path, *options)["ConfigMap"]["data"]
    assert data == {"NATS_NEW_STREAM_MAX_AGE": "7d"}


def test_the_values_schema_rejects_a_misspelt_setting():
    jsonschema.validate(_VALUES, _SCHEMA)
    settings = {**_VALUES["settings"], "MONGO_WATCH_COLLECTION": "users"}
    with pytest.raises(jsonschema.ValidationError, match="MONGO_WATCH_COLLECTION"):
        jsonschema.validate({**_VALUES, "settings": settings}, _SCHEMA)


def test_the_documented_steps_make_the_runbook_links_of_alerts_absolute(tmp_path):
    """The Prometheus alerts link to runbooks by relative paths, which don't work from a pager.

    The manual gives Helm values and a shell command that turn the paths into full URLs. Both must
    leave the rest of the alert rules unchanged.
    """
    values, command = code_blocks("monitoring.md", "Set up alerts")
    (tmp_path / ".k8s").symlink_to(ROOT / ".k8s")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    absolute = json.dumps(groups()).replace(
        '"docs/', '"https://git.example.com/mnc/blob/main/docs/'
    )
    expected = {"groups": json.loads(absolute)}
    assert yaml.safe_load((tmp_path / "mnc-rules.yaml").read_text()) == expected
    with_sink = yaml.safe_load(values) | {"postgresSink": _SINK}
    (of_release,) = _deployed(with_sink, tmp_path)["PrometheusRule"]["spec"]["groups"]
    assert [rule | {"expr": ""} for rule in of_release["rules"]] == [
        rule | {"expr": ""} for rule in expected["groups"][0]["rules"]
    ]


def test_alerts_select_pods_by_the_name_of_the_helm_release(tmp_path):
    """With a hard-coded name, the alerts would watch pods that don't exist and never fire."""
    found = _by_kind(templated({"monitoring": {"enabled": True}}, tmp_path, release="shop"))
    monitor = found["ServiceMonitor"]["spec"]
    assert monitor["selector"]["matchLabels"] == found["Service"]["metadata"]["labels"]
    assert monitor["endpoints"][0]["relabelings"] == [{"targetLabel": "job", "replacement": "mnc"}]
    rules = str(found["PrometheusRule"])
    assert set(re.findall(r'(?:pod|deployment)=~?"(\w+)', rules)) == {"shop"}


def test_the_documented_steps_open_the_ports_of_atlas(tmp_path):
    """Helm replaces the whole list of ports, so the example must keep the others too."""
    section = (ROOT / "docs/connect.md").read_text().partition("### Atlas")[2]
    values, patches = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[:2])
    of_helm = _deployed(values, tmp_path)["NetworkPolicy"]
    overlay = production_copy(tmp_path)
    kustomization = yaml.safe_load(overlay.read_text())
    kustomization["patches"] += patches
    overlay.write_text(yaml.safe_dump(kustomization))
    policies = [it for it in rendered(overlay.parent) if it["kind"] == "NetworkPolicy"]
    (of_kustomize,) = [it for it in policies if it["metadata"]["name"] == "mnc"]
    for policy in (of_helm, of_kustomize):
        ports = {it["port"] for rule in policy["spec"]["egress"] for it in rule["ports"]}
        assert ports == {53, 4222, 27015, 27016, 27017}
