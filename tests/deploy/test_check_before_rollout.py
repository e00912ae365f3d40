"""The manual's command that runs the new `mnc check` on Kubernetes before a rollout."""

import shlex

import pytest
from generate.helm_chart import FOLDER as CHART
from tests.deploy.checkout import output_of
from tests.deploy.kubernetes import create_restricted_namespace, listed, serve_kubernetes
from tests.support.manual import code_blocks
from tests.support.waiting import wait_until

from mnc import __version__

pytestmark = pytest.mark.nightly


def test_the_copy_of_a_pod_has_the_new_image_and_the_same_settings_and_serves_nothing(tmp_path):
    """With the original's labels it would get traffic, and its probes would kill it."""
    (commands,) = code_blocks("upgrading.md", "Before the rollout")
    debug = commands.replace("\\\n", "").splitlines()[0]
    with serve_kubernetes(tmp_path):
        namespace = create_restricted_namespace("mnc")
        output_of("helm", "install", "mnc", CHART, namespace, "--set=config=log_level = 'info'")
        wait_until(lambda: len(listed("pods", namespace)) == 3, timeout_s=60, what="the pods")
        output_of(*shlex.split(debug))
        pods = {it["metadata"]["name"]: it for it in listed("pods", namespace)}
    (original,), (copy,) = (pods[name]["spec"]["containers"] for name in ("mnc-0", "mnc-check"))
    assert copy["image"] == f"registry.example.com/mnc:{__version__}"
    assert copy["command"][0] == "sleep"
    for field in ("env", "envFrom", "volumeMounts"):
        assert copy[field] == original[field]
    assert copy.keys().isdisjoint({"livenessProbe", "readinessProbe", "startupProbe"})
    assert pods["mnc-check"]["metadata"].keys().isdisjoint({"labels", "ownerReferences"})
