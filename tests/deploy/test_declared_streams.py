"""Streams that are declared in Git, with NACK or with Terraform's JetStream provider.

Neither tool runs here. The helpers translate a declaration into the stream configuration that the
tool would create, including its defaults.
"""

import json
import re
from pathlib import Path

import pytest
import yaml
from tests.integration.checking import run_check
from tests.support.jetstream import ask_jetstream

_FOLDER = Path(__file__).parents[2] / "examples" / "stream"

_OF_NACK = {
    "allowAtomicPublish": "allow_atomic",
    "allowMsgTtl": "allow_msg_ttl",
    "allowRollup": "allow_rollup_hdrs",
    "discard": "discard",
    "name": "name",
    "replicas": "num_replicas",
    "storage": "storage",
    "subjects": "subjects",
}

_OF_TERRAFORM = {
    **{name: name for name in ("allow_atomic", "allow_msg_ttl", "allow_rollup_hdrs")},
    **{name: name for name in ("discard", "max_age", "name", "subjects")},
    "replicas": "num_replicas",
}


def _nack():
    spec = yaml.safe_load((_FOLDER / "nack.yaml").read_text())["spec"]
    assert (spec.pop("preventDelete"), spec.pop("maxAge")) == (True, "168h")
    defaults = {"storage": "memory", "max_age": 168 * 3600 * 10**9}
    return defaults | {_OF_NACK[name]: value for name, value in spec.items()}


def _terraform():
    resource = (_FOLDER / "main.tf").read_text().partition('"jetstream_stream" "cs" {')[2]
    declared, _, lifecycle = resource.partition("lifecycle {")
    assert "prevent_destroy = true" in lifecycle
    arguments = re.findall(r"^  (\w+) += (.+?)(?: #.*)?$", declared, re.MULTILINE)
    defaults = {"storage": "file", "allow_direct": True, "duplicate_window": 120 * 10**9}
    config = defaults | {_OF_TERRAFORM[name]: json.loads(value) for name, value in arguments}
    return config | {"max_age": config["max_age"] * 10**9}


@pytest.mark.parametrize("declared", [_nack, _terraform])
def test_mnc_does_not_modify_a_stream_declared_with_nack_or_terraform(deploy, declared):
    """Terraform and NACK, the NATS controller for Kubernetes, enforce a stream's configuration.

    They would revert any change by mnc, and capture would restart each time.
    """
    deployment = deploy(make_stream=False)
    stream = deployment.stream
    config = declared()
    assert config.pop("num_replicas") == 3  # the test has only one server
    config = json.loads(re.sub(r'"cs(?=[._"])', f'"{stream}', json.dumps(config)))
    made = ask_jetstream(deployment.nats_url, f"STREAM.CREATE.{stream}", config)
    assert made["config"].items() >= config.items()

    checked = run_check(deployment.settings, "--json")
    findings = [it for it in json.loads(checked.stdout)["findings"] if it["area"] == "NATS"]
    assert {it["level"] for it in findings} == {"ok"}, findings

    deployment.start_ready(NATS_REQUIRE_FENCING="true")
    deployment.db["users"].insert_one({"_id": 1})
    deployment.finish(1)
    found = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{stream}")["config"]
    assert found == made["config"]
