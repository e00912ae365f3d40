"""The C function `edit_fields` and its Python fallback edit raw BSON in the same way."""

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
def test_c_and_python_apply_the_same_field_edits_to_a_bson_document(document, edits):
    with patch.object(query_filter, "edit_fields", lambda *_: b""):
        assert edit_fields(document, edits) == query_filter.edited_fields(document, edits)


@given(st.randoms(use_true_random=False), _DOCUMENTS)
def test_the_c_field_editor_copies_a_corrupt_document_unchanged_or_declines_it(rng, document):
    """Under the sanitizers, this test also detects reads outside the document's buffer."""
    raw = damaged(document, rng)
    assert edit_fields(raw, bson.encode({})) in {b"", raw[4:-1]}
