"""The Helm chart rejects values that can't work, and names the remedy."""

import pytest
from tests.deploy.charts import templated
from tests.deploy.manifests import only

_FROM_SECRET = {"valueFrom": {"secretKeyRef": {"name": "mnc", "key": "value"}}}


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"replicas": 1}, "set replicas to 3, or settings.RAFT_CLUSTER_SIZE to 1"),
        ({"replicas": 2, "settings": {"RAFT_CLUSTER_SIZE": 4}}, "RAFT_CLUSTER_SIZE=4 is 3"),
        ({"env": [{"name": "RAFT_CLUSTER_SIZE", "value": "7"}], "config": "#"}, "SIZE=7 is 4"),
        ({"terminationGracePeriodSeconds": 0}, "SHUTDOWN_TIMEOUT_S=20 .* raise it to 25"),
        ({"settings": {"SHUTDOWN_TIMEOUT_S": 30}}, "raise it to 35"),
        ({"settings": {"SHUTDOWN_TIMEOUT_S": "44.5"}}, "raise it to 50"),
        ({"fullnameOverride": "7shop"}, "no valid Service"),
        ({"egress": []}, "egress is empty"),
        ({"egress": [{"port": 4222, "to": []}]}, "egress"),
        ({"readinessProbe": {"periodSecond": 1}}, "periodSecond"),
    ],
)
def test_helm_rejects_values_that_cannot_work(values, error, tmp_path):
    with pytest.raises(AssertionError, match=error):
        templated(values, tmp_path)


@pytest.mark.parametrize(
    "values",
    [
        {"replicas": 0},
        {"replicas": 2},
        {"replicas": 1, "settings": {"RAFT_CLUSTER_SIZE": 1}},
        {"replicas": 1, "config": "raft_cluster_size = 1"},
        {"replicas": 1, "envFrom": [{"secretRef": {"name": "mnc"}}]},
        {"replicas": 1, "env": [{"name": "RAFT_CLUSTER_SIZE", **_FROM_SECRET}]},
        {"replicas": 3, "terminationGracePeriodSeconds": 9, "config": "shutdown_timeout_s = 4"},
        {"replicas": 3, "terminationGracePeriodSeconds": 9, "settings": {"SHUTDOWN_TIMEOUT_S": 0}},
    ],
)
def test_helm_accepts_values_that_work_or_that_it_cannot_judge(values, tmp_path):
    workload = only(templated(values, tmp_path), "StatefulSet")
    assert workload["spec"]["replicas"] == values["replicas"]


@pytest.mark.parametrize("release", ["shop.eu", "17-preview", "x" * 53])
def test_a_release_name_that_yields_no_valid_pod_or_service_needs_an_override(release, tmp_path):
    with pytest.raises(AssertionError, match="set fullnameOverride"):
        templated({}, tmp_path, release=release)
    assert templated({"fullnameOverride": "x" * 52}, tmp_path, release=release)
