"""The C function `keeps_value` spares Python the updates that keep their tenant, and no others."""

import itertools
from unittest.mock import patch

import bson
import pytest
from tests.fakes.values import token
from tests.support.missing import require_compiled_encoder

from mnc.encode.raw_events import keeps_value
from mnc.mongo.decode.decoding import Events
from mnc.mongo.filters import tenants

require_compiled_encoder()

_VALUES = ["acme", "acm", "", 1, 1.0, bson.Int64(1), None, True, b"acme", bson.Code("acme"), [], {}]
_DOCUMENTS = [
    {},
    {"org.id": "acme"},
    {"org": [{"id": "acme"}]},
    *({"org": it} for it in _VALUES),
    *({"name": "Ann", "org": {"i": 0, "id": it}} for it in _VALUES),
]


def _replace(before, after):
    images = {"fullDocument": after, "fullDocumentBeforeChange": before}
    return bson.encode({"_id": {"_data": token(1).data}, "operationType": "replace", **images})


@pytest.mark.parametrize("path", ["org", "org.id", "org.0.id"])
def test_the_shortcut_never_hides_a_change_of_tenant(path):
    raws = [_replace(*pair) for pair in itertools.product(_DOCUMENTS, repeat=2)]
    quick = tenants.split_by_tenant(Events.of(raws), [path]).raws()
    with patch.object(tenants, "keeps_value", lambda *_: False):
        assert quick == tenants.split_by_tenant(Events.of(raws), [path]).raws()


@pytest.mark.parametrize("value", _VALUES, ids=repr)
def test_an_unchanged_value_is_recognised_only_in_a_whole_event(value):
    raw = _replace({"n": 1, "org": {"id": value}}, {"org": {"id": value}, "n": 2})
    assert keeps_value(raw, b"org.id")
    assert not any(keeps_value(raw, path) for path in (b"n", b"", b"org.", b".", b"org.id.x"))
    assert not any(keeps_value(raw[:size], b"org.id") for size in range(len(raw)))
