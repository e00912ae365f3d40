"""Cluster messages keep the last release's format, and foreign or corrupt ones are rejected."""

from contextlib import suppress
from pathlib import Path
from typing import get_args

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mnc.cluster.messages import (
    ClusterMessage,
    ForeignMessageError,
    Stamp,
    decode,
    decode_configuration,
    decode_payload,
    encode,
    encode_payload,
    scope,
)
from mnc.raft import Configuration, NoOp
from mnc.support.json_text import from_json, to_json

_RELEASED = Path(__file__).with_name("messages_of_last_release.json")
"""A message of each kind, written by that release's encoder."""
_MESSAGES = from_json(_RELEASED.read_bytes())
_HELLO = next(message for message in _MESSAGES if message["kind"] == "Hello")
_STAMP = Stamp(size=_HELLO["size"], scope=_HELLO["scope"])

_json = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


def _refusal(data):
    with pytest.raises(ForeignMessageError) as caught:
        decode(data, stamp=_STAMP)
    return caught.value


@pytest.mark.parametrize("message", _MESSAGES, ids=lambda message: message["kind"])
def test_a_message_of_the_last_release_is_decoded_and_encoded_to_the_same_json(message):
    """During a rolling upgrade, instances of both releases exchange messages."""
    heard = decode(to_json(message), stamp=_STAMP)
    assert type(heard.message).__name__ == message["kind"]
    assert from_json(encode(heard.message, group=heard.group, stamp=_STAMP)) == message


def test_the_last_release_knows_every_kind_of_message():
    kinds = {kind.__name__ for kind in get_args(ClusterMessage)}
    assert {message["kind"] for message in _MESSAGES} == kinds


def test_the_digest_of_database_and_stream_matches_the_released_version():
    """Instances recognise their own cluster's messages by a hash of the database and stream names.

    If a new version of mnc computed another hash, old and new instances would reject each other's
    messages during a rolling upgrade.
    """
    assert scope(database="test", stream="cs") == _STAMP.scope


def test_different_database_and_stream_names_give_different_digests():
    """Instances recognise their own cluster's messages by a hash of the database and stream names.

    The pairs ("a", "bc") and ("ab", "c") must not collide through concatenation.
    """
    pairs = [("a", "bc"), ("ab", "c"), ("abc", "")]
    assert len({scope(database=database, stream=stream) for database, stream in pairs}) == 3


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"version": 2}, "other version: 2"),
        ({"version": 2, "size": 5, "kind": "Later", "message": 0}, "other version: 2"),
        ({"size": 5}, "other size: 5"),
        ({"scope": scope(database="shop", stream="other")}, "other scope"),
        ({"kind": "Later"}, "not understood"),
        ({"message": None}, "not understood"),
        ({"group": 1}, "not understood"),
    ],
)
def test_a_message_from_an_incompatible_instance_is_rejected(change, reason):
    """The error names the sender and the reason, such as another version or cluster size."""
    error = _refusal(to_json(_HELLO | change))
    assert (error.reason, error.sender) == (reason, _HELLO["sender"])


@pytest.mark.parametrize("name", ["", "a.b", "a b", "*", ">", "a\r\nPUB x 0", "a" * 65, None])
def test_a_sender_name_that_is_not_a_valid_subject_token_is_rejected(name):
    """A reply to that sender would have a malformed subject and close the NATS connection."""
    assert _refusal(to_json(_HELLO | {"sender": name})).sender is None


@pytest.mark.parametrize("message", _MESSAGES, ids=lambda message: message["kind"])
def test_a_cluster_message_with_a_missing_field_is_rejected(message):
    """Every field of the envelope and of the body is required."""
    body = message["message"]
    for name in message:
        rest = {key: value for key, value in message.items() if key != name}
        assert _refusal(to_json(rest)).reason == "not understood"
    for name in body:
        rest = {key: value for key, value in body.items() if key != name}
        damaged = to_json(message | {"message": rest})
        assert _refusal(damaged).reason == "not understood"


@given(data=st.binary() | _json.map(to_json))
@example(b"[" * 100_000)
def test_arbitrary_bytes_are_rejected_as_a_cluster_message(data):
    """Decoding random bytes or random JSON raises ForeignMessageError and no other exception."""
    assert _refusal(data).reason == "not understood"


@given(message=st.sampled_from(_MESSAGES), value=_json, draw=st.data())
def test_a_corrupt_field_does_not_crash_the_message_decoder(message, value, draw):
    """A message with one random value either decodes or raises ForeignMessageError."""
    name = draw.draw(st.sampled_from(sorted(message["message"])))
    damaged = message | {"message": message["message"] | {name: value}}
    with suppress(ForeignMessageError):
        decode(to_json(damaged), stamp=_STAMP)


_CONFIGURATION = b'\2{"voters":["a","b"],"learners":["c"]}'


@pytest.mark.parametrize(
    ("payload", "data"),
    [
        (NoOp(), b"\0"),
        (b"", b"\1"),
        (b"\0command", b"\1\0command"),
        (Configuration(voters=frozenset("ba"), learners=frozenset("c")), _CONFIGURATION),
    ],
)
def test_the_encoding_of_raft_log_payloads_is_stable(payload, data):
    """These exact bytes are stored on disk and sent between instances."""
    assert encode_payload(payload) == data
    assert decode_payload(data) == payload


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\0\0",
        b"\3",
        b"\2",
        b"\2[]",
        b'\2{"voters":["a"]}',
        b'\2{"voters":"ab","learners":[]}',
        b'\2{"voters":[1],"learners":[]}',
    ],
)
def test_an_invalid_raft_log_payload_is_rejected(data):
    """Corrupt bytes, or a payload type from a later version of mnc, raise ValueError."""
    with pytest.raises(ValueError, match=r"^found|truncated"):
        decode_payload(data)


def test_a_command_payload_is_rejected_where_a_raft_configuration_is_expected():
    """A Raft snapshot that has a command in place of its member list is corrupt."""
    with pytest.raises(ValueError, match="kind 01"):
        decode_configuration(b"\1{}")
