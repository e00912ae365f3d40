"""`mnc migrate` names a setting exactly if consumers would get other events than before."""

import pytest
from tests.stage.single_instance import watching

from mnc.commands.migration.differences import differences
from mnc.config import load_settings

_OPERATIONS, _IMAGES = "MONGO_WATCH_OPERATIONS", "MONGO_FULL_DOCUMENT_BEFORE_CHANGE"
_WRITES = {_OPERATIONS: "insert,update,replace,delete"}
_REQUIRED = {"MONGO_URI": "mongodb://h/shop", "MONGO_WATCH_COLLECTIONS": "users,orders"}


@pytest.mark.parametrize(
    ("variables", "place", "streams", "remedy"),
    [
        ({}, None, None, f"{_OPERATIONS}=insert,update,replace "),
        ({}, "shop.tokens", None, f"{_OPERATIONS}=insert,update,replace "),
        ({_OPERATIONS: "insert,delete"}, None, None, f"{_OPERATIONS}=insert "),
        ({_OPERATIONS: "insert,update,replace"}, None, None, None),
        (_WRITES, "resume-tokens.*", "*", f"{_IMAGES}=whenAvailable"),
        (_WRITES, "resume-tokens.users", None, f"{_IMAGES}=whenAvailable"),
        (_WRITES, "shop.*_tokens", None, f"{_IMAGES}=whenAvailable"),
        (_WRITES, "shop.tokens", "USERS", f"{_IMAGES}=whenAvailable"),
        ({_IMAGES: "whenAvailable"}, "a.*", "*", f"{_OPERATIONS}=insert,update,replace,delete "),
        ({_IMAGES: "whenAvailable", **_WRITES}, "resume-tokens.*", "*", None),
    ],
)
def test_the_remedy_fits_the_earlier_connector(variables, place, streams, remedy):
    settings = load_settings(_REQUIRED | variables)
    found = list(differences(settings, place=place, earlier_streams=streams))
    assert [remedy in it for it in found] == ([True] if remedy else [])


def test_a_section_that_overrides_the_setting_is_noticed():
    section = {"match": ["orders"], "mongo_watch_operations": ["insert", "delete"]}
    settings = watching("users", "orders", mongo_watch_operations="insert", collections=[section])
    (found,) = differences(settings, place=None, earlier_streams=None)
    assert "no events of type delete" in found
