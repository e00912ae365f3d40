"""`mnc verify` compares exactly the values that the stream keeps current."""

from mnc.config import CollectionSettings
from mnc.verification.stale_fields import StaleFields


def test_the_hash_of_a_document_with_a_stale_field_is_stale():
    own = CollectionSettings(mongo_ignore_updates_of="a.b.at", mongo_mask_fields="a.b:hash,c:hash")
    current = StaleFields(own).remove(b'{"a":[{"b":"hash","n":1}],"c":"hash"}')
    assert current == b'{"a":[{"n":1}],"c":"hash"}'
