"""Turn the settings for TLS into options of nats-py.

The files are checked here, because the errors of `ssl` don't say which file is wrong, and an
encrypted key makes it prompt for a password on the terminal.
"""

import ssl
from collections.abc import Sequence
from typing import Any, NamedTuple

from .errors import SettingError
from .files import read_text, shown_path


class TlsSettings(NamedTuple):
    """The values of the settings whose names begin with NATS_TLS_."""

    ca_file: str | None
    cert_file: str | None
    key_file: str | None
    """None if the key is in `cert_file`."""
    hostname: str | None
    handshake_first: bool


def tls_options(servers: Sequence[str], settings: TlsSettings) -> dict[str, Any]:
    """Return the options that make TLS mandatory, if a URL or a setting asks for it.

    Raises SettingError if a file can't be used.
    """
    by_url = any(server.startswith(("tls://", "wss://")) for server in servers)
    by_name = settings.ca_file or settings.cert_file or settings.hostname
    if not (by_url or by_name or settings.handshake_first):
        return {}
    context = _trusting(settings.ca_file)
    if settings.cert_file:
        _add_client_certificate(
            context, settings.cert_file, settings.key_file or settings.cert_file
        )
    return {
        "tls": context,
        "tls_hostname": settings.hostname,
        "tls_handshake_first": settings.handshake_first,
    }


def client_context(ca_path: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the host name. Raises OSError.

    From 3.13 on, Python also demands strict conformance to RFC 5280. That rejects many private
    authorities, such as one from a plain `openssl req -x509`, which has no key usage.
    """
    context = ssl.create_default_context(cafile=ca_path)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def _trusting(ca_path: str | None) -> ssl.SSLContext:
    if ca_path is not None:
        read_text("NATS_TLS_CA_FILE", ca_path)
    try:
        return client_context(ca_path)
    except ssl.SSLError as error:
        problem = f"{shown_path(str(ca_path))} has no certificates in PEM form"
        raise SettingError("NATS_TLS_CA_FILE", problem) from error


def _add_client_certificate(context: ssl.SSLContext, cert_path: str, key_path: str) -> None:
    if "-----BEGIN CERTIFICATE-----" not in read_text("NATS_TLS_CERT_FILE", cert_path):
        raise SettingError(
            "NATS_TLS_CERT_FILE", f"{shown_path(cert_path)} has no certificate in PEM form"
        )
    key = read_text("NATS_TLS_KEY_FILE", key_path)
    if "PRIVATE KEY-----" not in key:
        problem = "has no private key in PEM form"
    elif "ENCRYPTED" in key:
        problem = "is encrypted, but mnc has no setting for its password"
    else:
        try:
            context.load_cert_chain(cert_path, key_path, password="")
        except ssl.SSLError as error:
            problem = f"can't be used with NATS_TLS_CERT_FILE: {error.reason}"
            if error.reason == "KEY_VALUES_MISMATCH":
                problem = "is not the key of the certificate in NATS_TLS_CERT_FILE"
        else:
            return
    raise SettingError("NATS_TLS_KEY_FILE", f"{shown_path(key_path)} {problem}")
