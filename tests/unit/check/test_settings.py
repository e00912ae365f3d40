"""The findings about the settings."""

from types import SimpleNamespace

import pytest

from mnc.check.settings import metrics_findings


@pytest.mark.parametrize(
    ("scope", "collections", "levels"),
    [("all", 999, []), ("all", 1000, ["warning"]), ("problems", 20_000, [])],
)
def test_check_suggests_reduced_metrics_for_1000_or_more_collections(scope, collections, levels):
    """There is no warning with fewer collections, or if HTTP_METRICS=problems is already set."""
    findings = metrics_findings(SimpleNamespace(http_metrics=scope), collections=collections)
    assert [it.level for it in findings] == levels
