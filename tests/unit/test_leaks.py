"""The search for leaks, on which all tests with a connector rely, finds each kind."""

import base64

import pytest
from tests.support.leaks import CANARY, leaks_in

_SETTINGS = {
    "MONGO_URI": "mongodb://ada:open%40sesame@h/shop?tlsCertificateKeyFilePassword=of-the-key",
    "NATS_SERVER_URL": "nats://a-long-token@h",
    "HTTP_ADMIN_TOKEN": "a token för tests",
}


@pytest.mark.parametrize(
    "value", [CANARY, "open@sesame", "of-the-key", "a-long-token", "a token för tests"]
)
@pytest.mark.parametrize("before", ["", "a", "ab"])
@pytest.mark.parametrize("encode", [bytes, base64.b16encode, base64.b64encode])
def test_a_value_is_found_in_any_encoding(value, before, encode):
    """In base64, its characters depend on where it begins."""
    assert leaks_in(encode(f"{before}{value}z".encode()).decode(), _SETTINGS)


@pytest.mark.parametrize("text", ["id 826B2F72EC000000172B042C0100296E", "notes\x1b]0;x\x07"])
def test_resume_tokens_and_escape_sequences_are_found(text):
    """A token contains the id of its document."""
    assert leaks_in(text, {})


def test_what_may_be_shown_is_no_leak():
    """`mnc tail` prints documents, and any output may have hosts, tabs and lines."""
    assert leaks_in("mongodb://***@h/shop\tok\n", _SETTINGS) == []
    assert leaks_in(CANARY, _SETTINGS, may_show_documents=True) == []
