"""The findings about the settings."""

from types import SimpleNamespace

import pytest

from mnc.commands.check.settings import metrics_findings


@pytest.mark.parametrize(
    ("scope", "collections", "levels"),
    [("all", 999, []), ("all", 1000, ["warning"]), ("problems", 20_000, [])],
)
def test_check_suggests_reduced_metrics_for_1000_or_more_collections(scope, collections, levels):
    """With that many collections, per-collection Prometheus series become too numerous.

    `mnc check` suggests HTTP_METRICS=problems, which exports such series only for collections with
    a problem. There is no warning if that value is already set.
    """
    findings = metrics_findings(SimpleNamespace(http_metrics=scope), collections=collections)
    assert [it.level for it in findings] == levels
