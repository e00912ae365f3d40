"""Parse `/metrics` as a scraper does."""

from prometheus_client.parser import text_string_to_metric_families


def exposed(metrics):
    return b"".join(metrics.exposition()).decode()


def exposed_value(metrics, name, **labels):
    for family in text_string_to_metric_families(exposed(metrics)):
        for sample in family.samples:
            if (sample.name, sample.labels) == (name, labels):
                return sample.value
    return None
