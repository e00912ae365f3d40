"""TLS and login settings become nats-py options, and their files are validated first."""

from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from pydantic import SecretStr
from tests.support.credentials import Authority, Certificates, Operator

from mnc.config import NatsSecurity
from mnc.errors import ConfigError
from mnc.nats.connection.security import connect_options, login_in_use
from mnc.nats.connection.session import NatsSession

_SERVERS = ["nats://h"]


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "authority")


def _with_certificate(paths):
    return NatsSecurity(nats_tls_cert_file=str(paths.cert), nats_tls_key_file=str(paths.key))


def _error(security):
    with pytest.raises(ConfigError) as caught:
        NatsSession(_SERVERS, name="test", security=security)
    return caught.value


def test_credentials_in_a_server_url_are_passed_to_nats_py_as_separate_options():
    """nats-py might quote the URL in an error, so the URL must not contain credentials."""
    assert connect_options(["nats://u:p%40@h", "nats://i"], NatsSecurity()) == {
        "servers": ["nats://h", "nats://i"], "user": "u", "password": "p@",
    }  # fmt: skip
    assert connect_options(["nats://t@h"], NatsSecurity()) == {
        "servers": ["nats://h"],
        "token": "t",
    }
    assert login_in_use(["nats://t@h"], NatsSecurity()) == "the credentials in NATS_SERVER_URL"


@pytest.mark.parametrize(
    ("servers", "security", "demanded"),
    [
        (["nats://h"], NatsSecurity(), False),
        (["nats://h"], NatsSecurity(nats_user="u", nats_password=SecretStr("p")), False),
        (["nats://h", "tls://i"], NatsSecurity(), True),
        (["nats://h"], NatsSecurity(nats_tls_ca_file="x"), True),
        (["nats://h"], NatsSecurity(nats_tls_cert_file="x", nats_tls_key_file="x"), True),
        (["nats://h"], NatsSecurity(nats_tls_hostname="x"), True),
        (["nats://h"], NatsSecurity(nats_tls_handshake_first=True), True),
    ],
)
def test_any_tls_setting_or_tls_url_makes_tls_mandatory(
    servers, security, demanded, authority, monkeypatch
):
    """A user name and password alone still allow an unencrypted connection."""
    paths = authority.issue("mnc@mnc.test")
    monkeypatch.chdir(paths.cert.parent)
    Path("x").write_text(paths.cert.read_text() + paths.key.read_text())
    assert ("tls" in connect_options(servers, security)) is demanded


@pytest.mark.parametrize(
    ("spoil", "setting", "problem"),
    [
        (lambda paths: paths.cert.unlink(), "NATS_TLS_CERT_FILE", "can't read the file"),
        (lambda paths: paths.key.unlink(), "NATS_TLS_KEY_FILE", "can't read the file"),
        (lambda paths: paths.cert.write_text("x"), "NATS_TLS_CERT_FILE", "has no certificate"),
        (lambda paths: paths.key.write_text("x"), "NATS_TLS_KEY_FILE", "has no private key"),
        (lambda paths: paths.cert.write_bytes(b"\xff"), "NATS_TLS_CERT_FILE", "isn't UTF-8"),
        (lambda paths: _encrypt(paths.key), "NATS_TLS_KEY_FILE", "is encrypted"),
        (lambda paths: _cut(paths.key), "NATS_TLS_KEY_FILE", "can't be used"),
    ],
)
def test_an_unusable_client_certificate_or_key_is_a_config_error(
    authority, spoil, setting, problem
):
    """The error names the setting and the file, but doesn't reveal the private key."""
    paths = authority.issue("mnc@mnc.test")
    secret = paths.key.read_text().splitlines()[1]
    spoil(paths)
    error = _error(_with_certificate(paths))
    assert error.setting == setting
    assert problem in str(error)
    assert "'/" in str(error)
    assert secret not in str(error)


def test_a_private_key_that_does_not_match_the_certificate_is_rejected(authority):
    """The error names NATS_TLS_KEY_FILE and explains the mismatch."""
    one, other = authority.issue("one@mnc.test"), authority.issue("other@mnc.test")
    error = _error(_with_certificate(Certificates(cert=one.cert, key=other.key)))
    assert error.setting == "NATS_TLS_KEY_FILE"
    assert "is not the key of the certificate" in str(error)


@pytest.mark.parametrize("content", ["", "-----BEGIN CERTIFICATE-----\nx\n"])
def test_an_unusable_ca_file_is_a_config_error(tmp_path, content):
    """The error distinguishes a missing file from a file without valid certificates."""
    path = tmp_path / "ca.pem"
    error = _error(NatsSecurity(nats_tls_ca_file=str(path)))
    assert "can't read the file" in str(error)
    path.write_text(content)
    error = _error(NatsSecurity(nats_tls_ca_file=str(path)))
    assert error.setting == "NATS_TLS_CA_FILE"
    assert "no certificates" in str(error)


def test_a_creds_file_without_a_seed_section_is_a_config_error(tmp_path):
    """The error names the setting and the missing section, but doesn't reveal the credentials."""
    path = tmp_path / "user.creds"
    creds = Operator().creds()
    path.write_text(creds.replace("USER NKEY SEED", "X"))
    error = _error(NatsSecurity(nats_creds_file=str(path)))
    assert error.setting == "NATS_CREDS_FILE"
    assert "USER NKEY SEED" in str(error)
    assert not {line for line in creds.splitlines() if len(line) > 40} & set(str(error).split())


def test_credentials_given_instead_of_a_file_path_are_not_shown_in_the_error():
    """An operator may set NATS_CREDS_FILE to the file's content by mistake."""
    creds = Operator().creds()
    error = _error(NatsSecurity(nats_creds_file=creds))
    assert (
        str(error)
        == "NATS_CREDS_FILE: can't read the file that the setting names: File name too long"
    )


def _encrypt(path):
    key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.BestAvailableEncryption(b"secret"),
        )
    )


def _cut(path):
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join([*lines[:2], *lines[-1:]]))
