"""The manual's Docker and Kubernetes commands match the manifests."""

import json
import re

import yaml
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import rendered

_PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted(ROOT.glob("docs/*.md"))]
_TEXT = "\n".join(page.read_text() for page in _PAGES)


def test_compose_services_named_in_the_manual_exist():
    """Each service in a documented `docker compose` command must be defined in compose.yaml."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    named = re.findall(r"docker compose (?:exec|kill|logs) ([\w-]+)", _TEXT)
    assert named
    assert set(named) <= services.keys()


def test_pods_and_stateful_sets_named_in_the_manual_exist():
    """The names in documented `kubectl` commands must match the local kustomize overlay."""
    kubectl = "\n".join(re.findall(r"kubectl .*", _TEXT))
    named = re.findall(r"(?:exec|logs|pod) (?:--stdin )?([a-z]+)-\d", kubectl)
    named += re.findall(r"statefulset ([\w-]+)", kubectl)
    sets = [item for item in rendered("overlays/local") if item["kind"] == "StatefulSet"]
    assert set(named) <= {item["metadata"]["name"] for item in sets}


def test_the_documented_secrets_have_the_keys_that_pods_mount():
    """An operator who copies the manual's commands gets Secrets that fit the manifests."""
    made = set(re.findall(r"--from-literal=([\w-]+)=", _TEXT))
    (secret,) = [item for item in rendered("overlays/local") if item["kind"] == "Secret"]
    sink = json.dumps(rendered("postgres-sink"))
    assert made == {*secret["data"], *re.findall(r"/run/secrets/mnc-postgres/([\w-]+)", sink)}
