"""Restricts the alerts to one Helm release.

Each release of the chart brings its own copy of the rules. If those selected every connector, two
releases in one Prometheus would raise each alert twice. So every selector gets further matchers,
with placeholders that .k8s/chart/templates/prometheusrule.yaml fills in.
"""

from __future__ import annotations

import re
from dataclasses import replace

from generate.monitoring.alerts import Alert
from generate.monitoring.targets import SINK_JOB

_SELECTOR = re.compile(r'(?<!")\b(?P<metric>up|(?:mnc|kube)_\w+)\b(?:\{(?P<matchers>.*?)\})?')
_SINK_PODS = 'pod=~"<sink pods>.+|"'


def of_release(alert: Alert) -> Alert:
    """Return the alert for only one release's connector and sink."""
    return replace(alert, expr=_SELECTOR.sub(_restricted, alert.expr))


def _restricted(selector: re.Match[str]) -> str:
    metric, matchers = selector["metric"], selector["matchers"] or ""
    if metric.startswith("kube_"):
        own = 'namespace="<namespace>"'
    elif metric.startswith("mnc_postgres_") or f'job="{SINK_JOB}"' in matchers:
        # The empty alternatives keep a sink outside Kubernetes, which has no rules of its own.
        own = f'namespace=~"<namespace>|", {_SINK_PODS}'
    else:
        own = 'namespace="<namespace>", service="<name>"'
    # The shared rules name the resources of the Kustomize deployment.
    matchers = matchers.replace('pod=~"mnc-postgres-sink-.+|"', _SINK_PODS)
    matchers = re.sub(r'((?:pod|service|statefulset|deployment)=~?")mnc', r"\1<name>", matchers)
    return f"{metric}{{{', '.join(filter(None, (matchers, own)))}}}"
