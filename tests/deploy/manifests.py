"""What kustomize makes of the manifests."""

import re
from functools import cache

import yaml
from generate.kustomize import NoKustomizeError, kustomize
from tests.deploy.checkout import ROOT
from tests.support.missing import skip_or_fail

INSTANCE_LABELS = {"app.kubernetes.io/name": "mnc"}
"""What the pods of the connector are selected by."""


@cache
def rendered(folder):
    try:
        built = kustomize(ROOT / ".k8s" / folder)
    except NoKustomizeError as error:
        skip_or_fail(str(error))
    return list(yaml.safe_load_all(built))


def the(folder, kind, name="mnc"):
    """Return the one manifest of a kind and a name, which may have a hash behind it."""
    (found,) = [
        manifest
        for manifest in rendered(folder)
        if manifest["kind"] == kind and _is_named(manifest["metadata"]["name"], name)
    ]
    return found


def _is_named(found, name):
    """Say whether it is the name, or the name with kustomize's hash behind it."""
    return re.fullmatch(rf"{re.escape(name)}(-[0-9a-z]{{10}})?", found) is not None
