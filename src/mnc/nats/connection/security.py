"""Turn the settings for authentication and TLS into options of nats-py.

Credential files are read and checked here for each new client. nats-py could read them itself, but
an incomplete .creds file blocks its event loop for ever, a wrong seed ends its attempts to
reconnect, and an encrypted key makes it prompt for a password on the terminal.
"""

import ssl
from collections.abc import Sequence
from typing import Any

from nats.aio.client import RawCredentials

from mnc.config import NatsSecurity
from mnc.config.credentials import read_text, shown_path, split_nats_login
from mnc.config.nkeys import check_user_seed, split_creds
from mnc.errors import ConfigError
from mnc.tls import client_context


def connect_options(servers: Sequence[str], security: NatsSecurity) -> dict[str, Any]:
    """Return nats-py's options for the servers, the login and TLS. Reads the files.

    Raises ConfigError if a file can't be used. The error contains no secrets.
    """
    bare, from_url = split_nats_login(servers)
    options: dict[str, Any] = {"servers": bare, **_login(security)}
    if from_url:
        # nats-py doesn't percent-decode credentials in a URL, and wouldn't use them for servers
        # that it discovers.
        user, password = from_url
        options |= {"token": user} if password is None else {"user": user, "password": password}
    if demands_tls(servers, security):
        options |= {
            "tls": _tls_context(security),
            "tls_hostname": security.nats_tls_hostname,
            "tls_handshake_first": security.nats_tls_handshake_first,
        }
    return options


def demands_tls(servers: Sequence[str], security: NatsSecurity) -> bool:
    """Return whether the settings require TLS."""
    by_url = any(server.startswith(("tls://", "wss://")) for server in servers)
    named = security.nats_tls_ca_file or security.nats_tls_cert_file or security.nats_tls_hostname
    return by_url or bool(named) or security.nats_tls_handshake_first


def login_in_use(servers: Sequence[str], security: NatsSecurity) -> str | None:
    """Describe where the credentials come from, for error messages; None if there are none."""
    if security.nats_login:
        return security.nats_login
    if split_nats_login(servers)[1]:
        has_escape = any("%" in server.rpartition("@")[0] for server in servers)
        hint = "; if the password itself contains a %, percent-encode it as %25"
        return f"the credentials in NATS_SERVER_URL{hint if has_escape else ''}"
    return "NATS_TLS_CERT_FILE" if security.nats_tls_cert_file else None


def _login(security: NatsSecurity) -> dict[str, Any]:
    match security.nats_login:
        case "NATS_CREDS_FILE":
            return {"user_credentials": _credentials(str(security.nats_creds_file))}
        case "NATS_NKEY_SEED":
            return {"nkeys_seed_str": _seed(security)}
        case "NATS_USER":
            return {"user": security.nats_user, "password": security.secret_now("nats_password")}
        case "NATS_TOKEN":
            return {"token": security.secret_now("nats_token")}
        case _:
            return {}


def _credentials(path: str) -> RawCredentials:
    text = read_text("NATS_CREDS_FILE", path)
    try:
        jwt, seed = split_creds(text)
    except ValueError as error:
        problem = f"{shown_path(path)} can't be used: {error}"
    else:
        # nats-py expects each value on the line after its heading.
        return RawCredentials(f"BEGIN NATS USER JWT\n{jwt}\nBEGIN USER NKEY SEED\n{seed}\n")
    raise ConfigError("NATS_CREDS_FILE", problem)


def _seed(security: NatsSecurity) -> str:
    try:
        return check_user_seed(security.secret_now("nats_nkey_seed") or "")
    except ValueError as error:
        problem = f"the seed in the setting's file is invalid: {error}"
    raise ConfigError("NATS_NKEY_SEED", problem)


def _tls_context(security: NatsSecurity) -> ssl.SSLContext:
    ca_path = security.nats_tls_ca_file
    if ca_path is not None:
        read_text("NATS_TLS_CA_FILE", ca_path)  # its errors are clearer than those of ssl
    try:
        context = client_context(ca_path)
    except ssl.SSLError as error:
        problem = f"{shown_path(str(ca_path))} has no certificates in PEM form"
        raise ConfigError("NATS_TLS_CA_FILE", problem) from error
    if security.nats_tls_cert_file and security.nats_tls_key_file:
        _add_client_certificate(context, security.nats_tls_cert_file, security.nats_tls_key_file)
    return context


def _add_client_certificate(context: ssl.SSLContext, cert_path: str, key_path: str) -> None:
    if "-----BEGIN CERTIFICATE-----" not in read_text("NATS_TLS_CERT_FILE", cert_path):
        raise ConfigError(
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
    raise ConfigError("NATS_TLS_KEY_FILE", f"{shown_path(key_path)} {problem}")
