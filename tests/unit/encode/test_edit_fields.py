"""The compiled `edit_fields` and its Python fallback turn an event into the same removal."""

from unittest.mock import patch

import bson
from hypothesis import given
from hypothesis import strategies as st
from tests.support.missing import require_compiled_encoder
from tests.unit.encode.bson_values import damaged

from mnc.encode.raw_events import edit_fields
from mnc.mongo.read import query_filter

require_compiled_encoder()

_DOCUMENTS = st.dictionaries(
    st.sampled_from(["a", "ab", "b", ""]), st.sampled_from([None, 1, "long" * 9, {"a": 1}])
).map(bson.encode)


@given(_DOCUMENTS, _DOCUMENTS)
def test_both_make_the_same_edits(document, edits):
    with patch.object(query_filter, "edit_fields", lambda *_: b""):
        assert edit_fields(document, edits) == query_filter.edited_fields(document, edits)


@given(st.randoms(use_true_random=False), _DOCUMENTS)
def test_a_damaged_document_is_copied_whole_or_declined(rng, document):
    """Under the sanitizers, this also shows that nothing outside of the document is read."""
    raw = damaged(document, rng)
    assert edit_fields(raw, bson.encode({})) in {b"", raw[4:-1]}
