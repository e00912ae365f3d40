"""Reads a context of the `nats` command (NATS_CONTEXT), and converts it to settings."""

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from .errors import SettingError
from .files import read_text
from .urls import nats_servers, split_nats_login

_CONTEXT: Final = "NATS_CONTEXT"

_SETTINGS: Final = {
    "url": "nats_server_url",
    "user": "nats_user",
    "password": "nats_password",
    "token": "nats_token",
    "inbox_prefix": "nats_inbox_prefix",
    "jetstream_domain": "nats_js_domain",
    "jetstream_api_prefix": "nats_js_api_prefix",
    "tls_first": "nats_tls_handshake_first",
}
_FILES: Final = {
    "creds": "nats_creds_file",
    "nkey": "nats_nkey_seed",
    "cert": "nats_tls_cert_file",
    "key": "nats_tls_key_file",
    "ca": "nats_tls_ca_file",
}
_UNSUPPORTED: Final = (
    "socks_proxy",
    "nsc",
    "user_jwt",
    "user_seed",
    "windows_cert_store",
    "windows_cert_match",
    "windows_ca_certs_match",
)
"""Connection options of the `nats` command for which mnc has no equivalent."""

_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):")
_SECRET_SCHEMES: Final = ("file", "op", "nsc", "env", "data")
"""Prefixes with which the `nats` command treats a password as a reference to a secret store."""

_ALTERNATIVES: Final = (
    {"nats_creds_file", "nats_nkey_seed", "nats_user", "nats_password", "nats_token"},
    {"nats_tls_cert_file", "nats_tls_key_file"},
    {"nats_js_domain", "nats_js_api_prefix"},
)
"""Groups of related settings. If the user sets one, the context's values for its group are
ignored."""


def read_context(
    name: str, environ: Mapping[str, str], own: Mapping[str, object]
) -> tuple[str, Mapping[str, object]]:
    """Return a context's path, and its values that the user's `own` settings don't displace.

    Values are left out if `own` has a setting of the same group in `_ALTERNATIVES`. For all other
    settings, the caller gives `own` precedence. The keys are the settings' names in lower case. The
    value of `nats_nkey_seed` is the path of a file with the seed. Raises SettingError.
    """
    path = _find_context(name, environ)
    replaced = {name for names in _ALTERNATIVES if names & own.keys() for name in names}
    with suppress(ValueError):  # the URL isn't set, or its validation reports the mistake
        if split_nats_login(nats_servers(str(own.get("nats_server_url", ""))))[1]:
            replaced |= _ALTERNATIVES[0]
    values = {name: value for name, value in _values_in(path).items() if name not in replaced}
    if _ALTERNATIVES[0] & own.keys() and "nats_server_url" in values:
        with suppress(ValueError):  # the validation of the setting reports it
            servers, _ = split_nats_login(nats_servers(str(values["nats_server_url"])))
            values["nats_server_url"] = ",".join(servers)
    return str(path), values


def _find_context(name: str, environ: Mapping[str, str]) -> Path:
    if not name.isprintable() or ".." in name or {"/", "\\"} & set(name):
        problem = (
            f"found {name!r}: a context name must not contain an unprintable character, a slash "
            "or '..'"
        )
        raise SettingError(_CONTEXT, problem)
    root = environ.get("XDG_CONFIG_HOME") or Path("~/.config").expanduser()
    folder = Path(root) / "nats" / "context"
    path = folder / f"{name}.json"
    if not os.path.exists(path):  # noqa: PTH110 - Path.exists raises if the name is too long
        others = ", ".join(sorted(it.stem for it in folder.glob("*.json"))) or "none"
        raise SettingError(
            _CONTEXT,
            f"there is no context {name!r} in {folder}; found: {others}",
            remedy="list the contexts with: nats context ls",
        )
    return path


def _values_in(path: Path) -> Mapping[str, object]:
    try:
        fields = json.loads(read_text(_CONTEXT, str(path)))
    except (ValueError, RecursionError):
        fields = None
    if not isinstance(fields, dict):
        raise SettingError(_CONTEXT, f"{path} is not a NATS context: it isn't a JSON object")
    found = {key: value for key, value in fields.items() if value}
    unusable = [
        *(key for key in _UNSUPPORTED if key in found),
        *(key for key in _FILES if _scheme(found.get(key, "")) not in {"", "file"}),
        *(key for key in ("password", "token") if _scheme(found.get(key, "")) in _SECRET_SCHEMES),
    ]
    if unusable:
        raise SettingError(
            _CONTEXT,
            f"the context in {path} has a value for {unusable[0]!r} that mnc can't use",
            remedy="configure the connection with mnc's own settings instead of NATS_CONTEXT, or "
            f"save a context without {unusable[0]}",
        )
    if "jetstream_domain" in found:
        found.pop("jetstream_api_prefix", None)  # like the `nats` command
    files = {name: _expanded(str(found[key])) for key, name in _FILES.items() if key in found}
    return {name: found[key] for key, name in _SETTINGS.items() if key in found} | files


def _scheme(reference: object) -> str:
    found = _SCHEME.match(str(reference))
    return found[1].lower() if found else ""


def _expanded(path: str) -> str:
    """Expand `file://`, `~` and variables in a path, as the `nats` command does."""
    bare = re.sub("^file://", "", path, flags=re.IGNORECASE)
    return os.path.expanduser(os.path.expandvars(bare))  # noqa: PTH111 - the result is a str
