"""The manual's Docker and Kubernetes commands match the manifests."""

import json
import re

import yaml
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import rendered
from tests.support.manual import PAGES, page_text

from mnc.nats.config.stream_config import RECOMMENDED_NATS

_TEXT = "\n".join(page.read_text() for page in PAGES)


def test_compose_services_named_in_the_manual_exist():
    """Each service in a documented `docker compose` command must be defined in compose.yaml."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    named = re.findall(r"docker compose (?:exec|kill|logs) ([\w-]+)", _TEXT)
    assert named
    assert set(named) <= services.keys()


def test_compose_and_the_development_cluster_run_the_recommended_nats_server():
    """compose.yaml and .k8s/infra/nats.yaml use the nats-server version that mnc recommends.

    The manual must name that version too.
    """
    version = ".".join(map(str, RECOMMENDED_NATS))
    assert f"| nats-server | {version} or newer;" in page_text("servers.md")
    for name in ("compose.yaml", ".k8s/infra/nats.yaml"):
        tags = re.findall(r"image: nats:(\S+)", (ROOT / name).read_text())
        assert tags == [f"{version}-alpine"], name


def test_pods_and_stateful_sets_named_in_the_manual_exist():
    """The names in documented `kubectl` commands must match the local kustomize overlay."""
    kubectl = "\n".join(re.findall(r"kubectl .*", _TEXT))
    of_pods = re.findall(r"(?:exec|logs|pod) (?:--stdin )?([a-z]+)-\d", kubectl)
    named = re.findall(r"statefulset ([\w-]+)", kubectl)
    assert of_pods
    assert named
    sets = [item for item in rendered("overlays/local") if item["kind"] == "StatefulSet"]
    assert {*of_pods, *named} <= {item["metadata"]["name"] for item in sets}


def test_the_documented_secrets_have_the_keys_that_pods_mount():
    """An operator who copies the manual's commands gets Secrets that fit the manifests."""
    made = set(re.findall(r"--from-literal=([\w-]+)=", _TEXT))
    (secret,) = [item for item in rendered("overlays/local") if item["kind"] == "Secret"]
    sink = json.dumps(rendered("postgres-sink"))
    assert made == {*secret["data"], *re.findall(r"/run/secrets/mnc-postgres/([\w-]+)", sink)}
