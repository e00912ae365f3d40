"""NATS_HEADER_FIELDS can neither set a header that NATS or mnc reads, nor reveal a hidden field."""

import pytest
from tests.stage.single_instance import watching


@pytest.mark.parametrize(
    ("fields", "others", "error"),
    [
        *((f"a:{it}", {}, "is reserved") for it in ("nats-msg-id", "X-Nats-Rollup", "Mnc-Id")),
        *((f"a:{it}", {}, "is reserved") for it in ("KV-Operation", "ce-id", "Status")),
        ("a:X\r\nY", {}, "isn't a header's name"),
        ("Event-Type=type", {}, "after a colon"),
        ("cards.0.number", {}, "outside of arrays"),
        *((f"{it}:X", {}, "outside of arrays") for it in ("$id", "cards.$.a", "cards.$[].a")),
        ("a.id,b.ID", {}, "2 times"),
        ("card.number", {"mongo_exclude_fields": "card"}, "hidden field"),
        ("email", {"mongo_mask_fields": "email:redact"}, "hidden field"),
        ("card", {"mongo_include_fields": "card.brand"}, "hidden field"),
        ("ssn", {"collections": [{"match": "users", "mongo_exclude_fields": "ssn"}]}, "hidden"),
    ],
)
def test_an_unsafe_header_field_is_rejected(fields, others, error):
    with pytest.raises(ValueError, match=error):
        watching("users", nats_header_fields=fields, **others)
