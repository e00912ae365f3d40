"""`mnc check` interprets NATS permissions and stream configurations."""

import pytest
from tests.fakes.stream_info import config_with

from mnc.commands.check.nats import copies_of
from mnc.commands.check.permissions import denied_subjects
from mnc.encode.subject import StreamSubjects
from mnc.nats.config.stream_config import additions, amended_config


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
def test_subjects_without_publish_permission_are_listed(publish, denied):
    """`mnc check` compares the NATS user's permissions with the subjects that mnc publishes to.

    If a deny rule covers only part of a wildcard subject, only that part is listed: for example,
    `cs.users.delete.*` out of `cs.users.*.*`.
    """
    assert denied_subjects(publish, ["cs.users.*.*", "cs_position.users"]) == denied


def test_subjects_and_flags_missing_from_a_stream_are_listed():
    """`mnc check` lists what `mnc serve` would add to the configuration of an existing stream.

    Examples are the subject `cs_position.*` and the flag `allow_atomic`.
    """
    config = {"name": "cs", "subjects": ["cs.>"], "allow_rollup_hdrs": True, "allow_atomic": False}
    found = config_with(**config)
    assert set(additions(found, amended_config(found, StreamSubjects("cs").stored))) == {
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
def test_mirrors_and_sourcing_streams_that_accumulate_position_markers_are_detected(
    config, collects
):
    """`mnc check` finds JetStream streams that copy mnc's stream and would keep every old marker.

    In mnc's stream, each marker deletes the previous one through a rollup header. A copy keeps them
    all, unless it also allows rollups or filters out the markers' subjects.
    """
    expected = {} if collects is None else {"copy": collects}
    assert copies_of("cs", [config_with(name="copy", **config), config_with()]) == expected
