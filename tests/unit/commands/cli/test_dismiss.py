"""Which fields `mnc dismiss --fields` dismisses for which collections."""

from tests.fakes.values import ns

from mnc.commands.cli.dismiss import fields_to_dismiss
from mnc.mongo.checkpoints.field_records import StoredFields
from mnc.mongo.filters.record import FieldRecord, Report

_SETTING = "MONGO_EXCLUDE_FIELDS"


def _stored(*reported, dismissed=()):
    reports = tuple(Report(_SETTING, (path,), "", "newest", "") for path in reported)
    return StoredFields(FieldRecord(reports=reports), {(_SETTING, path) for path in dismissed})


def _dismissed(*groups, **stored):
    chosen = fields_to_dismiss(
        [[*map(ns, group)] for group in groups], {ns(name): stored[name] for name in stored}
    )
    return {own.collection: [path for _, path in keys] for own, keys in chosen.items()}


def test_a_field_spreads_within_its_glob_but_not_to_other_arguments():
    found = _dismissed("abc", "de", "f", a=_stored("ssn"), d=_stored("iban"), g=_stored("pin"))
    assert found == {"a": ["ssn"], "b": ["ssn"], "c": ["ssn"], "d": ["iban"], "e": ["iban"]}


def test_an_earlier_dismissal_neither_spreads_nor_is_repeated():
    """One tenant's false alarm must not silence a real rename in the others."""
    a, b = _stored("pin", dismissed=["pin", "ssn"]), _stored("ssn")
    assert _dismissed("abc", a=a, b=b) == {"b": ["ssn"], "c": ["ssn"]}
