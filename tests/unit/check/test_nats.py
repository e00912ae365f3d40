"""`mnc check` derives facts from nats-server's answers."""

import pytest
from tests.fakes.stream_info import config_with

from mnc.check.nats import copies_of
from mnc.check.permissions import denied_subjects
from mnc.encode.subject import StreamSubjects
from mnc.nats.config.stream_config import lacking


@pytest.mark.parametrize(
    ("publish", "denied"),
    [
        ({}, []),
        ({"allow": [">"]}, []),
        ({"allow": ["cs.>", "cs_position.>"]}, []),
        ({"allow": ["cs.users.*.*", "cs_position.users"]}, []),
        ({"allow": ["cs.users.insert.*", "cs_position.users"]}, ["cs.users.*.*"]),
        ({"allow": ["$JS.API.>"]}, ["cs.users.*.*", "cs_position.users"]),
        ({"deny": ["cs.>"]}, ["cs.users.*.*"]),
        ({"deny": ["cs.*.delete.*"]}, ["cs.users.delete.*"]),
        ({"deny": ["*.users.insert.>", "cs.>"]}, ["cs.users.insert.*", "cs.users.*.*"]),
        ({"deny": ["cs.movies.>", "cs", "cs.users.insert"]}, []),
        ({"allow": [">"], "deny": ["cs_position.*"]}, ["cs_position.users"]),
    ],
)
def test_what_is_denied_is_named(publish, denied):
    """The user needs the whole subject, but has to permit no more than what is missing."""
    assert denied_subjects(publish, ["cs.users.*.*", "cs_position.users"]) == denied


def test_what_a_stream_lacks_is_named():
    """These are the subjects and flags that `mnc serve` would add."""
    config = {"name": "cs", "subjects": ["cs.>"], "allow_rollup_hdrs": True, "allow_atomic": False}
    assert set(lacking(config_with(**config), StreamSubjects("cs").stored)) == {
        "subject cs_position.*",
        "subject cs_deadletter.*",
        "allow_atomic",
        "allow_msg_ttl",
    }


@pytest.mark.parametrize(
    ("config", "collects"),
    [
        ({"mirror": {"name": "cs"}}, True),
        ({"mirror": {"name": "cs", "filter_subject": "cs.>"}}, False),
        ({"mirror": {"name": "cs", "filter_subject": "cs_position.users"}}, True),
        ({"sources": [{"name": "other"}, {"name": "cs"}]}, True),
        ({"sources": [{"name": "cs"}], "allow_rollup_hdrs": True}, False),
        ({"sources": [{"name": "cs", "filter_subject": "cs.>"}, {"name": "cs"}]}, True),
        ({"sources": [{"name": "cs", "subject_transforms": [{"src": "cs.>"}]}]}, False),
        ({"sources": [{"name": "cs", "subject_transforms": [{"src": ">"}]}]}, True),
        ({"sources": [{"name": "cs", "external": {"api": "$JS.hub.API"}}]}, None),
        ({"sources": [{"name": "other"}]}, None),
        ({"mirror": {"name": "other"}}, None),
        ({}, None),
    ],
    ids=str,
)
def test_copies_say_whether_they_collect_position_markers(config, collects):
    """They don't if they filter markers out, or allow rollups."""
    expected = {} if collects is None else {"copy": collects}
    assert copies_of("cs", [config_with(name="copy", **config), config_with()]) == expected
