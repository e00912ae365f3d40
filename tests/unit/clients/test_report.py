"""The Python worker writes the notes that the shared vectors prescribe."""

import pytest
from generate.report_vectors import records
from mnc_client.worker.report import Report, View


@pytest.mark.parametrize("scenario", [*records()], ids=lambda it: it["name"])
def test_a_replica_reports_only_what_it_has_evidence_for(scenario):
    """`mnc workers skip` drops the changes that the note names."""
    report = Report(30, scenario["limit_s"])
    for step, *values in scenario["steps"]:
        if step == "note":
            fields, now_s, expected = values
            view = View(*fields)
            assert report.is_due(view, now_s) == (expected != view.note)
            assert report.take_note(view, now_s) == expected
        else:
            getattr(report, step)(*values)
