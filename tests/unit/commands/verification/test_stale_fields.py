"""`mnc verify` compares exactly the values that the stream keeps current."""

from mnc.commands.verification.stale_fields import StaleFields
from mnc.config import CollectionSettings


def test_verify_skips_a_hashed_subdocument_that_contains_an_ignored_field():
    """`mnc verify` doesn't compare a field whose value in the stream may legitimately be outdated.

    Here `a.b` is published as a hash, and MONGO_IGNORE_UPDATES_OF suppresses updates of `a.b.at`.
    Such an update changes the hash of `a.b` without publishing an event.
    """
    own = CollectionSettings(mongo_ignore_updates_of="a.b.at", mongo_mask_fields="a.b:hash,c:hash")
    current = StaleFields(own).remove(b'{"a":[{"b":"hash","n":1}],"c":"hash"}')
    assert current == b'{"a":[{"n":1}],"c":"hash"}'
