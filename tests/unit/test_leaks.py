"""The leak detector, which all connector tests rely on, finds secrets and documents in output."""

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
def test_the_leak_detector_finds_secrets_in_plain_text_hex_and_base64(value, before, encode):
    """Each secret is tried at three offsets, because its base64 form depends on the alignment."""
    assert leaks_in(encode(f"{before}{value}z".encode()).decode(), _SETTINGS)


@pytest.mark.parametrize("text", ["id 826B2F72EC000000172B042C0100296E", "notes\x1b]0;x\x07"])
def test_the_leak_detector_finds_resume_tokens_and_terminal_escape_sequences(text):
    """A resume token is sensitive because it contains a document id."""
    assert leaks_in(text, {})


def test_the_leak_detector_accepts_legitimate_output():
    """Masked URIs, tabs and line feeds are allowed, and `mnc tail` may print documents."""
    assert leaks_in("mongodb://***@h/shop\tok\n", _SETTINGS) == []
    assert leaks_in(CANARY, _SETTINGS, may_show_documents=True) == []
