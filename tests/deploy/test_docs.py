"""What the manual says about containers and Kubernetes fits the manifests."""

import json
import re

import yaml
from tests.deploy.checkout import ROOT
from tests.deploy.manifests import rendered

_PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted(ROOT.glob("docs/*.md"))]
_TEXT = "\n".join(page.read_text() for page in _PAGES)


def test_containers_that_the_manual_names_are_composed():
    """A service of `docker compose` is one of compose.yaml."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    named = re.findall(r"docker compose (?:exec|kill|logs) ([\w-]+)", _TEXT)
    assert named
    assert set(named) <= services.keys()


def test_pods_that_the_manual_names_are_deployed():
    """A pod is one of a StatefulSet of the local overlay, and so is what is rolled out."""
    kubectl = "\n".join(re.findall(r"kubectl .*", _TEXT))
    named = re.findall(r"(?:exec|logs|pod) (?:--stdin )?([a-z]+)-\d", kubectl)
    named += re.findall(r"statefulset ([\w-]+)", kubectl)
    sets = [item for item in rendered("overlays/local") if item["kind"] == "StatefulSet"]
    assert set(named) <= {item["metadata"]["name"] for item in sets}


def test_the_manual_makes_the_secret_that_pods_mount():
    """An operator who copies the command has the keys that the manifests ask for."""
    made = set(re.findall(r"--from-literal=([\w-]+)=", _TEXT))
    (secret,) = [item for item in rendered("overlays/local") if item["kind"] == "Secret"]
    sink = json.dumps(rendered("postgres-sink"))
    assert made == {*secret["data"], *re.findall(r"/run/secrets/mnc-postgres/([\w-]+)", sink)}
