"""The code still declares what `tests/interface/interface.txt` has recorded."""

from tests.interface import declared, observed
from tests.interface.record import Interface, assert_compatible, breaks, read_record


def test_no_declaration_has_disappeared_or_changed_its_type():
    """Options, settings, fields of `/status`, labels, log events and imports."""
    assert_compatible(declared.declared_interface(), *declared.PREFIXES)


def test_every_recorded_item_is_compared():
    prefixes = (*declared.PREFIXES, *observed.PREFIXES)
    assert [item for item in read_record() if not item.startswith(prefixes)] == []


def test_a_lost_field_and_a_changed_type_are_breaks_but_an_addition_is_not():
    def fields(value):
        interface = Interface()
        interface.add_json("json", value)
        return interface.as_dict()

    recorded = fields({"rows": [{"name": "a", "lag_s": 1, "owner": None}]})
    assert (
        breaks(recorded, fields({"rows": [{"name": "b", "lag_s": 0.5, "owner": "x", "n": 1}]}))
        == []
    )
    assert breaks(recorded, fields({"rows": [{"name": "a", "lag_s": "caught up"}]})) == [
        "json .rows[].lag_s was number, and is string",
        "json .rows[].owner is gone",
    ]
