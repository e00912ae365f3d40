"""The C function `edit_fields` and its Python fallback edit raw BSON in the same way."""

from unittest.mock import patch

import bson
from hypothesis import given
from hypothesis import strategies as st
from tests.support.missing import require_compiled_encoder
from tests.unit.encode.bson_values import damaged

from mnc.encode.raw_events import edit_fields
from mnc.mongo.decode import raw_documents

require_compiled_encoder()

_DOCUMENTS = st.dictionaries(
    st.sampled_from(["a", "ab", "b", ""]), st.sampled_from([None, 1, "long" * 9, {"a": 1}])
).map(bson.encode)


@given(_DOCUMENTS, _DOCUMENTS)
def test_c_and_python_apply_the_same_field_edits_to_a_bson_document(document, edits):
    """`edit_fields` replaces or removes fields in raw BSON, and has a C and a Python version."""
    with patch.object(raw_documents, "edit_fields", lambda *_: b""):
        assert edit_fields(document, edits) == raw_documents.edited_fields(document, edits)


@given(st.randoms(use_true_random=False), _DOCUMENTS)
def test_the_c_field_editor_copies_a_corrupt_document_unchanged_or_declines_it(rng, document):
    """The C function that edits fields in raw BSON is given a corrupt document and no edits.

    It must return the same fields, or an empty result, which leaves the work to Python. In a build
    with AddressSanitizer, the test also detects out-of-bounds reads.
    """
    raw = damaged(document, rng)
    assert edit_fields(raw, bson.encode({})) in {b"", raw[4:-1]}
