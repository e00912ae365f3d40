"""Take the connection settings from a context of the `nats` command, by the same rules as mnc."""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from mnc_postgres.errors import LoginError
from mnc_postgres.secret_files import read_text

_LOGIN: Final = {
    "user": "NATS_USER",
    "password": "NATS_PASSWORD",
    "token": "NATS_TOKEN",
    "creds": "NATS_CREDS_FILE",
    "nkey": "NATS_NKEY_SEED_FILE",
}

_GROUPS: Final = (
    _LOGIN,
    {"url": "NATS_SERVER_URL"},
    {"inbox_prefix": "NATS_INBOX_PREFIX"},
    {"jetstream_domain": "NATS_JS_DOMAIN", "jetstream_api_prefix": "NATS_JS_API_PREFIX"},
    {"ca": "NATS_TLS_CA_FILE"},
    {"cert": "NATS_TLS_CERT_FILE", "key": "NATS_TLS_KEY_FILE"},
    {"tls_first": "NATS_TLS_HANDSHAKE_FIRST"},
)
"""The variable for each field. If one variable of a group is set, its fields are ignored."""

_UNSUPPORTED: Final = re.compile(
    r"(socks_proxy|nsc|user_jwt|user_seed|windows_(cert_store|cert_match|ca_certs_match))="
    r"|(password|token)=(file|op|nsc|env|data):"
    r"|(creds|nkey|cert|key|ca)=(?!file:)[a-z][a-z0-9+.-]+:",
    re.IGNORECASE,
)
"""Matches `field=value` for options without an equivalent, and for references to secret stores."""


def with_context(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment with the values of NATS_CONTEXT, if that is set. Raises LoginError."""
    if not environment.get("NATS_CONTEXT"):
        return environment
    fields, merged = _read_fields(environment), dict(environment)
    own = {name.removesuffix("_FILE") for name, value in environment.items() if value}
    for group in _GROUPS:
        if own.isdisjoint(name.removesuffix("_FILE") for name in group.values()):
            for key in group.keys() & fields.keys():
                is_path = group[key].endswith("_FILE")
                merged[group[key]] = _expanded(fields[key]) if is_path else fields[key]
        elif group is _LOGIN and "url" in fields:  # a login in the URL would take precedence
            fields["url"] = re.sub(r"(\w+://)?[^,\s][^,]*@", r"\1", fields["url"])
    return merged


def _read_fields(environment: Mapping[str, str]) -> dict[str, str]:
    name = environment["NATS_CONTEXT"]
    if ".." in name or {"/", "\\"} & set(name):
        raise LoginError("NATS_CONTEXT: the value must be a name that `nats context ls` lists")
    root = environment.get("XDG_CONFIG_HOME") or _expanded("~/.config")
    path = Path(root, "nats", "context", f"{name}.json")
    try:
        found = json.loads(read_text("NATS_CONTEXT", str(path))).items()
    except (ValueError, AttributeError):
        raise LoginError(f"NATS_CONTEXT: {path} isn't a JSON object") from None
    fields = {key: str(value) for key, value in found if value}
    for key, value in fields.items():
        if _UNSUPPORTED.match(f"{key}={value}"):
            raise LoginError(
                f"NATS_CONTEXT: the sink can't use the value of {key!r} in {path}, which is an "
                "unsupported option or refers to a secret store; save a context without it, or "
                "use the other NATS_ variables instead of NATS_CONTEXT"
            )
    return fields


def _expanded(path: str) -> str:
    bare = re.sub("^file://", "", path, flags=re.IGNORECASE)
    return os.path.expanduser(os.path.expandvars(bare))  # noqa: PTH111 - the result is a str
