"""Pass the connector's settings for authentication and TLS to `mnc.nats_login`."""

from collections.abc import Sequence
from typing import Any

from mnc.config import NatsSecurity
from mnc.config.credentials import with_config_errors
from mnc.nats_login.credentials import Credentials, login_options
from mnc.nats_login.tls import TlsSettings, tls_options
from mnc.nats_login.urls import hint_after_rejection, split_nats_login


def connect_options(servers: Sequence[str], security: NatsSecurity) -> dict[str, Any]:
    """Return nats-py's options for the servers, the login and TLS. Reads the files.

    Raises ConfigError if a file can't be used. The error contains no secrets.
    """
    credentials = Credentials(
        creds_file=security.nats_creds_file,
        nkey_seed=security.secret_now("nats_nkey_seed"),
        user=security.nats_user,
        password=security.secret_now("nats_password"),
        token=security.secret_now("nats_token"),
    )
    tls = TlsSettings(
        ca_file=security.nats_tls_ca_file,
        cert_file=security.nats_tls_cert_file,
        key_file=security.nats_tls_key_file,
        hostname=security.nats_tls_hostname,
        handshake_first=security.nats_tls_handshake_first,
    )
    login = with_config_errors(login_options)(servers, credentials)
    return login | with_config_errors(tls_options)(servers, tls)


def login_in_use(servers: Sequence[str], security: NatsSecurity) -> str | None:
    """Describe where the credentials come from, for error messages; None if there are none."""
    if security.nats_login:
        return security.nats_login
    if split_nats_login(servers)[1]:
        return f"the credentials in NATS_SERVER_URL{hint_after_rejection(','.join(servers))}"
    return "NATS_TLS_CERT_FILE" if security.nats_tls_cert_file else None
