"""How the alerts and the dashboard tell connectors apart.

One Prometheus may scrape several connectors. They are identified by the labels of their scrape
targets, not by anything that `mnc` exports: an instance that is down exports nothing, and during a
rolling upgrade all versions must belong to the same connector. The Prometheus operator sets these
labels by itself. Elsewhere they may be missing, which PromQL treats as one more value.
"""

CONNECTOR = "namespace, job, service"
"""The labels that all instances of a connector share, and no other connector."""

JOB = "mnc"
SINK_JOB = "mnc-postgres-sink"


def with_service(sink_series: str) -> str:
    """Return PromQL that gives the series of Postgres sinks the `service` of their connector.

    A sink has no Service in Kubernetes, but its pods are named after the connector's. Other sinks
    keep the label that their scrape configuration sets.
    """
    return f'label_replace({sink_series}, "service", "$1", "pod", "(.+)-postgres-sink-.+")'
