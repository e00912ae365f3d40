"""The tables' statuses as Prometheus metrics."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, get_args

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from mnc_postgres.status import State, TableStatus

_LABELS: Final = ("collection", "table")


def render_metrics(statuses: Sequence[TableStatus]) -> bytes:
    """Return the metrics in Prometheus's text format."""
    return generate_latest(_Collector(statuses))


@dataclass(frozen=True)
class _Collector:
    statuses: Sequence[TableStatus]

    def collect(self) -> Iterator[Metric]:
        states = GaugeMetricFamily(
            "mnc_postgres_table_state",
            "1 for the table's current state.",
            labels=(*_LABELS, "state"),
        )
        for status in self.statuses:
            for state in get_args(State):
                states.add_metric((status.collection, status.table, state), status.state == state)
        yield states
        yield self._of_written_tables(
            GaugeMetricFamily,
            "mnc_postgres_lag_seconds",
            "The age of the time up to which the table is known to be current.",
            lambda it: it.lag_s,
        )
        yield self._of_written_tables(
            GaugeMetricFamily,
            "mnc_postgres_source_lag_seconds",
            "The age of the time in MongoDB up to which the table is current; NaN if unknown.",
            lambda it: it.source_lag_s,
        )
        yield self._of_written_tables(
            GaugeMetricFamily,
            "mnc_postgres_views_lag_seconds",
            "The age of the time at which the views had every value of the table; NaN without any.",
            lambda it: it.views_lag_s,
        )
        yield self._of_written_tables(
            GaugeMetricFamily,
            "mnc_postgres_table_complete",
            "0 if the table is known to need a snapshot.",
            lambda it: it.progress is not None and it.progress.complete is not False,
        )
        yield self._of_written_tables(
            GaugeMetricFamily,
            "mnc_postgres_rows_set_aside",
            "The documents whose last change Postgres rejects.",
            lambda it: it.set_aside,
        )
        yield self._of_written_tables(
            CounterMetricFamily,
            "mnc_postgres_changes_applied_total",
            "The changes that this process has applied.",
            lambda it: it.applied,
        )

    def _of_written_tables(
        self,
        kind: type[GaugeMetricFamily | CounterMetricFamily],
        name: str,
        description: str,
        value_of: Callable[[TableStatus], float],
    ) -> Metric:
        """Return a metric with a sample for each table whose writer is this process."""
        family = kind(name, description, labels=_LABELS)
        for status in self.statuses:
            if status.progress is not None:
                family.add_metric((status.collection, status.table), value_of(status))
        return family
