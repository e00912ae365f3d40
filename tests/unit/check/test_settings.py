"""The findings about the settings."""

from types import SimpleNamespace

import pytest

from mnc.check.settings import metrics_findings


@pytest.mark.parametrize(
    ("scope", "collections", "levels"),
    [("all", 999, []), ("all", 1000, ["warning"]), ("problems", 20_000, [])],
)
def test_reduced_metrics_are_only_suggested_where_they_help(scope, collections, levels):
    """The report stays short for a few collections, and for a user who took the advice."""
    findings = metrics_findings(SimpleNamespace(http_metrics=scope), collections=collections)
    assert [it.level for it in findings] == levels
