"""The TOML file, the variables and the URLs reach mnc through the chart and through kustomize."""

import json
import re

import pytest
from tests.deploy.charts import documented, templated
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import only, production_copy, rendered
from tests.deploy.pods import Pod
from tests.support.forked import run_mnc

from mnc.config import load_settings

_MONGO, _NATS = "mongodb://db.test/shop", "nats://nats.test:4222"
_SECRETS = {"mnc": {"mongo-uri": _MONGO, "nats-server-url": _NATS}}
_SINK = {"enabled": True, "collections": ["orders"]}
_OWN_FILE = {"MNC_CONFIG": "/run/secrets/mnc/mnc.toml"}
_WATCHED = {"MONGO_WATCH_COLLECTIONS": "users"}
_NO_MAX_AGE = {"NATS_NEW_STREAM_MAX_AGE": ""}
_NO_URLS = {"urlSecrets": {"mongo": {"key": ""}, "nats": {"key": ""}}}
_STREAM_FROM_SECRET = {"name": "NATS_STREAM_NAME", "valueFrom": {"secretKeyRef": {}}}

_REPLACES_EACH_DEFAULT = """\
mongo_uri = "mongodb://file.test/crm"
nats_server_url = "nats://file.test:4222"
mongo_watch_collections = ["orders"]
nats_stream_name = "shop"
raft_cluster_size = 5
nats_new_stream_max_age = "30d"
"""


def _examples():
    for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]:
        texts = re.findall(r"```toml\n(.*?)```", page.read_text(), re.DOTALL)
        for number, text in enumerate(texts):
            if not text.startswith("[tool."):  # that is a pyproject.toml
                yield pytest.param(text, id=f"{page.stem}-{number}")


def _shown(environ):
    """Return each setting's value, as `mnc config` shows it."""
    done = run_mnc("config", "--json", env=environ)
    assert done.returncode == 0, done.stderr
    return {row["name"]: row["value"] for row in json.loads(done.stdout)["settings"]}


def _shown_with_file(text, folder, **variables):
    (folder / "own.toml").write_text(text)
    return _shown({"MNC_CONFIG": str(folder / "own.toml"), "RAFT_NODE_NAME": "mnc-0", **variables})


def _environ(values, folder, *, secrets=_SECRETS):
    return Pod(templated(values, folder), secrets).environment_below(folder / "pod")


@pytest.mark.parametrize("text", [*_examples()])
def test_a_toml_example_of_the_manual_has_the_same_effect_through_the_chart(text, tmp_path):
    """Most examples are excerpts, which need the watched collections from elsewhere."""
    settings = {} if "mongo_watch_collections" in text else {"MONGO_WATCH_COLLECTIONS": "*"}
    environ = _environ({"config": text, "settings": settings | _NO_MAX_AGE}, tmp_path)
    urls = {"MONGO_URI": _MONGO, "NATS_SERVER_URL": _NATS}
    assert _shown(environ) == _shown_with_file(text, tmp_path, **urls, **settings)


def test_the_documented_empty_values_let_the_toml_file_set_everything(tmp_path):
    """With both URLs in the file, the pod needs no Secret either."""
    values = {"config": _REPLACES_EACH_DEFAULT, "settings": _NO_MAX_AGE, **_NO_URLS}
    environ = _environ(values, tmp_path, secrets={})
    assert _shown(environ) == _shown_with_file(_REPLACES_EACH_DEFAULT, tmp_path)


@pytest.mark.parametrize(
    "values",
    [{"settings": _OWN_FILE}, {"env": [{"name": "MNC_CONFIG", "value": _OWN_FILE["MNC_CONFIG"]}]}],
)
def test_the_user_can_mount_the_toml_file(values, tmp_path):
    secrets = {"mnc": {"mnc.toml": _REPLACES_EACH_DEFAULT}}
    environ = _environ(values | _NO_URLS, tmp_path, secrets=secrets)
    assert environ.keys() == {
        "MNC_CONFIG",
        "RAFT_NODE_NAME",
        "HTTP_PORT",
        "NATS_NEW_STREAM_MAX_AGE",
    }
    assert load_settings(environ).nats_stream_name == "shop"


def test_a_setting_of_the_user_takes_precedence_over_the_file(tmp_path):
    values = {
        "config": _REPLACES_EACH_DEFAULT,
        "settings": {"NATS_STREAM_NAME": "staging"},
    }
    shown = _shown(_environ(values, tmp_path))
    assert (shown["NATS_STREAM_NAME"], shown["MONGO_URI"]) == ("staging", _MONGO)


def test_the_file_cannot_move_the_port_away_from_the_probes(tmp_path):
    environ = _environ({"config": "http_port = 8080", "settings": _WATCHED}, tmp_path)
    assert load_settings(environ).http_port == 3000


def test_the_file_arrives_unchanged_and_a_change_restarts_the_pods(tmp_path):
    text = '  # {{ .Release.Name }} $(HOME) ${HOME} \\n\t"é😀" \n---\nkind: x\r\n\n'
    manifests = templated({"config": text}, tmp_path)
    Pod(manifests, _SECRETS).write_files(tmp_path)
    assert (tmp_path / "etc/mnc/mnc.toml").read_bytes() == text.encode()
    changed = templated({"config": f"{text}#"}, tmp_path)
    before, after = (only(each, "StatefulSet")["spec"]["template"] for each in (manifests, changed))
    assert before != after


def test_the_variables_of_opentelemetry_are_accepted(tmp_path):
    settings = {"OTEL_TRACES_SAMPLER_ARG": 0.01}
    assert _environ({"settings": settings}, tmp_path)["OTEL_TRACES_SAMPLER_ARG"] == "0.01"


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"settings": {"MNC_CONFIGS": "/mnc.toml"}}, "MNC_CONFIGS"),
        ({"config": "#", "settings": _OWN_FILE}, "both set"),
        ({"env": [_STREAM_FROM_SECRET], "postgresSink": _SINK}, "which stream"),
        ({"config": "nats_stream_name = 'shop'", "postgresSink": _SINK}, "which stream"),
        ({"settings": _OWN_FILE, "postgresSink": _SINK}, "which stream"),
    ],
)
def test_helm_rejects_settings_that_would_not_work(values, error, tmp_path):
    with pytest.raises(AssertionError, match=error):
        templated(values, tmp_path)


@pytest.mark.parametrize(
    ("values", "stream"),
    [
        ({}, "cs"),
        ({"config": "#", "settings": {"NATS_STREAM_NAME": "shop"}}, "shop"),
        ({"env": [{"name": "NATS_STREAM_NAME", "value": "shop"}]}, "shop"),
    ],
)
def test_the_sink_reads_the_stream_that_mnc_writes_to(values, stream, tmp_path):
    manifests = templated(values | {"postgresSink": _SINK}, tmp_path)
    settings = load_settings(_WATCHED | Pod(manifests, _SECRETS).environment_below(tmp_path))
    assert settings.nats_stream_name == stream
    (sink,) = only(manifests, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert {"name": "NATS_STREAM_NAME", "value": stream} in sink["env"]


@pytest.mark.parametrize(
    ("connector", "own", "variables"),
    [
        ({"config": "#"}, {"settings": {"NATS_STREAM_NAME": "crm"}}, ["crm"]),
        ({"config": "#"}, {"env": [_STREAM_FROM_SECRET]}, [None]),
        ({"config": "#"}, {"options": ["--stream=crm"]}, []),
        ({"config": "#"}, {"options": ["--stream", "crm"]}, []),
        ({}, {"envFrom": [{"secretRef": {"name": "sink"}}]}, []),
    ],
)
def test_the_sink_can_name_its_own_stream(connector, own, variables, tmp_path):
    manifests = templated(connector | {"postgresSink": _SINK | own}, tmp_path)
    (sink,) = only(manifests, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert [it.get("value") for it in sink["env"] if it["name"] == "NATS_STREAM_NAME"] == variables


def test_the_urls_can_come_from_other_secrets_without_their_other_keys(tmp_path):
    """MongoDB's operator creates a Secret with this key, and with the user's password."""
    key = "connectionString.standard"
    secrets = {"operator": {key: _MONGO, "password": "secret"}, "nats": {"url": _NATS}}
    urls = {"mongo": {"name": "operator", "key": key}, "nats": {"name": "nats", "key": "url"}}
    shown = _shown(_WATCHED | _environ({"urlSecrets": urls}, tmp_path, secrets=secrets))
    assert (shown["MONGO_URI"], shown["NATS_SERVER_URL"]) == (_MONGO, _NATS)
    assert not list(tmp_path.rglob("password"))


def test_a_url_in_env_replaces_the_url_of_the_secret(tmp_path):
    """Mnc exits if both MONGO_URI and MONGO_URI_FILE are set."""
    other = "mongodb://other.test/shop"
    env = [{"name": "MONGO_URI", "valueFrom": {"secretKeyRef": {"name": "other", "key": "uri"}}}]
    environ = _environ({"env": env}, tmp_path, secrets=_SECRETS | {"other": {"uri": other}})
    assert _shown(_WATCHED | environ)["MONGO_URI"] == other


def test_the_values_in_the_deployment_guide_name_the_watched_collections(tmp_path):
    values, _ = documented("Helm")
    assert _shown(_environ(values, tmp_path))["MONGO_WATCH_COLLECTIONS"] == "users,orders"


def test_the_steps_in_the_production_overlay_add_a_toml_file(tmp_path):
    overlay = production_copy(tmp_path)
    text, enabled = re.subn(r"(?m)^  # ", "  ", overlay.read_text())
    assert enabled == 3
    text = re.sub(r" +- MONGO_WATCH_COLLECTIONS=.*\n", "", text)
    overlay.write_text(text.replace("behavior: merge", "behavior: replace"))
    toml = 'mongo_watch_collections = ["orders"]\nnats_stream_name = "shop"\n'
    overlay.with_name("mnc.toml").write_text(toml)
    shown = _shown(Pod(rendered(overlay.parent), _SECRETS).environment_below(tmp_path))
    assert (shown["MONGO_WATCH_COLLECTIONS"], shown["NATS_STREAM_NAME"]) == ("orders", "shop")
