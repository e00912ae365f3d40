"""Builds the PromQL queries of panels, and checks that each fits its metric's type."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, assert_never

from mnc.cluster.status import ClusterTelemetry
from mnc.telemetry.metrics import OPLOG_TIME_LEFT, Metrics

LANE = ("database", "collection")
INSTANCE = ("pod", "instance")
"""Labels that Prometheus adds. Outside of Kubernetes, `pod` is empty."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Family:
    """A metric as the code declares it."""

    kind: str
    """`counter`, `gauge`, `histogram` or `info`."""
    help_text: str


def families() -> Mapping[str, Family]:
    """Return every metric of an instance in a cluster, by its name."""
    metrics = Metrics()
    ClusterTelemetry(metrics.registry)
    per_instance = {
        family.name: Family(kind=family.type, help_text=family.documentation)
        for family in metrics.registry.collect()
    }
    by_collection = {
        family.name: Family(kind=family.kind, help_text=family.help_text)
        for family in (*metrics.by_collection, OPLOG_TIME_LEFT)
    }
    return {**per_instance, **by_collection}


@dataclass(frozen=True, slots=True, kw_only=True)
class Rate:
    """A counter's growth per second."""

    metric: str
    by: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Increase:
    """A counter's growth since the previous point, for rare events."""

    metric: str
    by: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Level:
    """A gauge's value."""

    metric: str
    by: tuple[str, ...] = ()
    over: Literal["count", "max", "min", "sum"] = "max"
    """The aggregation over the labels that aren't in `by`."""
    named: str = ""
    """The text before the labels in the legend, for panels with several queries."""
    hides_zero: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Age:
    """The time since the timestamp in a gauge."""

    metric: str
    by: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Quantile:
    """A quantile of a histogram."""

    metric: str
    by: tuple[str, ...] = ()
    of: float = 0.99


def growth(counter: str, window: str) -> str:
    """Return PromQL for the growth of a counter in a window, including new series.

    `increase` alone would miss the first event of a series, which only appears with the value 1.
    """
    return f"({counter} unless {counter} offset {window}) or increase({counter}[{window}])"


Query = Rate | Increase | Level | Age | Quantile

_KINDS: Mapping[type, Sequence[str]] = {
    Rate: ("counter",),
    Increase: ("counter",),
    Level: ("gauge", "info"),
    Age: ("gauge",),
    Quantile: ("histogram",),
}


def expression(query: Query, family: Family) -> str:
    """Return the query in PromQL, with the dashboard's variables.

    Raises ValueError if the query doesn't fit the kind of the metric.
    """
    if family.kind not in _KINDS[type(query)]:
        raise ValueError(f"{query.metric} is a {family.kind}, which has no {type(query).__name__}")
    where = 'job=~"$job",namespace=~"$namespace"'
    if "collection" not in query.by:
        return _aggregated(query, family, where)
    by_collection = _aggregated(query, family, f'{where},collection=~"$collection"')
    # With HTTP_METRICS=problems, the total of the collections that aren't named has empty labels.
    return f'label_replace({by_collection}, "collection", "all others", "database", "")'


def _aggregated(query: Query, family: Family, where: str) -> str:
    metric, by = query.metric, f" by ({', '.join(query.by)})" if query.by else ""
    match query:
        case Rate():
            return f"sum{by} (rate({metric}_total{{{where}}}[$__rate_interval]))"
        case Increase():
            return f"sum{by} ({growth(f'{metric}_total{{{where}}}', '$__rate_interval')})"
        case Level(over=over):
            suffix = "_info" if family.kind == "info" else ""
            return f"{over}{by} ({metric}{suffix}{{{where}}}){' > 0' * query.hides_zero}"
        case Age():
            return f"time() - max{by} ({metric}{{{where}}})"
        case Quantile(of=of):
            buckets = f"rate({metric}_bucket{{{where}}}[$__rate_interval])"
            return f"histogram_quantile({of}, sum by ({', '.join((*query.by, 'le'))}) ({buckets}))"
        case _:
            assert_never(query)
