"""Adapts the alerts to a Helm release.

The rules still cover every connector and sink, because those may have no rules of their own. If two
releases raise the same alert, Alertmanager merges the copies by their equal labels.
.k8s/chart/templates/prometheusrule.yaml fills in the placeholders.
"""

from __future__ import annotations

import re
from dataclasses import replace

from generate.monitoring.alerts import OR_NO_TARGETS, Alert
from generate.monitoring.targets import JOB

_OR_NO_OWN_TARGETS = (
    "or count by (namespace, service) "
    f'(absent(up{{job="{JOB}", namespace="<namespace>", service="<name>"}}))'
)
"""A release knows that its connector exists, even if there is no trace of it."""


def of_release(alert: Alert) -> Alert:
    """Return the alert with the release's names, instead of those of the Kustomize deployment."""
    expr = alert.expr.replace('pod=~"mnc-postgres-sink-', 'pod=~"<sink pods>')
    expr = re.sub(r'((?:pod|service|statefulset|deployment)=~?")mnc', r"\1<name>", expr)
    return replace(alert, expr=expr.replace(OR_NO_TARGETS, _OR_NO_OWN_TARGETS))
