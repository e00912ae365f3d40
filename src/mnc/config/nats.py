"""How to connect to NATS: logins, nkeys, TLS, the way to JetStream, and contexts that have them.

A seed is base32 of a two-byte prefix, the 32 bytes of an Ed25519 seed, and a CRC-16 of both; see
ADR-14 of NATS. No error quotes any part of one.
"""

import base64
import binascii
import os
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final

from pydantic import BaseModel, ConfigDict, Field, SecretStr, ValidationInfo, field_validator

from mnc.config.collection import Allowed
from mnc.config.credentials import nats_servers, read_text, split_nats_login
from mnc.errors import ConfigError
from mnc.json_text import from_json

_SUBJECT_PART = r"[^\s.*>]+"
"""A token of a subject."""

_LOGINS = ("nats_creds_file", "nats_nkey_seed", "nats_user", "nats_token")
_PARTNERS = {"nats_password": "nats_user", "nats_tls_key_file": "nats_tls_cert_file"}

_Text = Annotated[str | None, Field(min_length=1)]


class NatsSecurity(BaseModel):
    """How to log in to NATS, how to use TLS, and how to reach JetStream.

    At most one kind of login is set. A user has a password, and a certificate has its key. The
    contents of files are checked when they are used.

    All are listed under `Group.CONNECTION`.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    nats_context: Annotated[str | None, Allowed("a name that nats context ls shows")] = None
    """The context of the nats command to connect with. Settings of mnc win over its values."""
    nats_creds_file: Annotated[_Text, Allowed("the path of a .creds file")] = None
    """A .creds file with the JWT and the nkey to log in with."""
    nats_nkey_seed: Annotated[SecretStr | None, Allowed("SU and 56 more letters and digits")] = None
    """The seed of the nkey to log in with."""
    nats_user: Annotated[_Text, Allowed("a name")] = None
    """The user to log in as, with NATS_PASSWORD."""
    nats_password: Annotated[
        SecretStr | None, Field(min_length=1, validate_default=True), Allowed("a password")
    ] = None
    """The password of NATS_USER."""
    nats_token: Annotated[SecretStr | None, Field(min_length=1), Allowed("a token")] = None
    """The token to log in with."""
    nats_inbox_prefix: Annotated[
        str,
        Field(pattern=r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$", max_length=100),
        Allowed("up to 100 letters, digits, _ and -, and dots between them"),
    ] = "_INBOX"
    """The prefix of the subjects for replies. The user must be allowed to subscribe to them."""
    nats_js_domain: Annotated[
        str | None,
        Field(pattern=rf"^{_SUBJECT_PART}$"),
        Allowed("the domain in the configuration of the server with the stream"),
    ] = None
    """The JetStream domain that has the stream, as a leaf node or its hub; unset, that of the
    server."""
    nats_js_api_prefix: Annotated[
        str | None,
        Field(pattern=rf"^{_SUBJECT_PART}(\.{_SUBJECT_PART})*\.?$"),
        Allowed("the subject to which the account imports $JS.API.>, without .>"),
    ] = None
    """The prefix of JetStream's API if another account has the stream; unset, $JS.API."""
    nats_tls_ca_file: Annotated[
        _Text, Allowed("the path of a PEM file with one or more certificates")
    ] = None
    """The authorities to trust for the servers' certificates; unset, those of the system."""
    nats_tls_cert_file: Annotated[_Text, Allowed("the path of a PEM file with a certificate")] = (
        None
    )
    """The client certificate, followed by any intermediate ones."""
    nats_tls_key_file: Annotated[
        str | None,
        Field(min_length=1, validate_default=True),
        Allowed("the path of a PEM file with a private key that is not encrypted"),
    ] = None
    """The private key of NATS_TLS_CERT_FILE."""
    nats_tls_hostname: Annotated[_Text, Allowed("a host name or an IP address")] = None
    """The name in the servers' certificates; unset, the one in NATS_SERVER_URL."""
    nats_tls_handshake_first: Annotated[
        bool, Allowed("true or false, as handshake_first in the servers' configuration")
    ] = False
    """Whether TLS begins before the server's greeting."""

    _secret_files: Mapping[str, Callable[[], str]] = {}
    """For each field with a secret from a file, the function that reads it again."""

    def model_post_init(self, context: object, /) -> None:
        """Remember the files with secrets, which are the validation's context."""
        if isinstance(context, Mapping):
            self._secret_files = context

    @property
    def nats_login(self) -> str | None:
        """The name of the setting with the login, or None."""
        return login_setting(dict(self))

    @property
    def js_api_prefix(self) -> str:
        """The prefix of JetStream's API, without a dot at its end."""
        if self.nats_js_domain is not None:
            return f"$JS.{self.nats_js_domain}.API"
        return (self.nats_js_api_prefix or "$JS.API").removesuffix(".")

    def secret_now(self, field: str) -> str | None:
        """Return a secret. Reads its file again, which may have changed. Raises ConfigError."""
        if read := self._secret_files.get(field):
            return read()
        secret = getattr(self, field)
        return secret.get_secret_value() if isinstance(secret, SecretStr) else None

    def servers_now(self, servers: Sequence[str]) -> Sequence[str]:
        """Return the URLs in the file with NATS_SERVER_URL, or `servers` if there is no such file.

        Raises ConfigError if the file can't be read, or its new value is wrong.
        """
        read = self._secret_files.get("nats_server_url")
        if read is None:
            return servers
        try:
            current = nats_servers(read())
            _, login = split_nats_login(current)
        except ValueError as error:
            problem = str(error)
        else:
            if not (login and self.nats_login):
                return current
            problem = f"it contains credentials, and {self.nats_login} is set too; keep one of them"
        raise ConfigError("NATS_SERVER_URL", f"the new value in its file is wrong: {problem}")

    @field_validator(*_LOGINS)
    @classmethod
    def _is_the_only_login(cls, value: object, info: ValidationInfo) -> object:
        if value is not None and (other := login_setting(info.data)):
            raise ValueError(f"{other} is set too; unset one of them")
        return value

    @field_validator("nats_js_api_prefix")
    @classmethod
    def _has_no_domain(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is not None and info.data.get("nats_js_domain") is not None:
            raise ValueError("NATS_JS_DOMAIN is set too; unset one of them")
        return value

    @field_validator(*_PARTNERS)
    @classmethod
    def _has_its_partner(cls, value: object, info: ValidationInfo) -> object:
        partner = _PARTNERS[str(info.field_name)]
        if partner not in info.data:  # it has an error of its own
            return value
        if value is None and info.data[partner] is not None:
            raise ValueError(f"{partner.upper()} needs it")
        if value is not None and info.data[partner] is None:
            raise ValueError(f"it needs {partner.upper()}")
        return value

    @field_validator("nats_nkey_seed")
    @classmethod
    def _is_a_users_seed(cls, value: SecretStr | None) -> SecretStr | None:
        if value is not None:
            check_user_seed(value.get_secret_value())
        return value


def login_setting(values: Mapping[str, object]) -> str | None:
    """Return the name of the first setting in `values` that is a login, or None."""
    return next((field.upper() for field in _LOGINS if values.get(field) is not None), None)


# --- nkeys ---------------------------------------------------------------------------------------

_CRC_BYTES = 2

_SECTION = r"-{3,}\s*BEGIN %s\s*-{3,}\s+(\S+)\s+-{3,}\s*END %s\s*-{3,}"
_JWT = re.compile(_SECTION % (("NATS USER JWT",) * 2))
_CREDS_SEED = re.compile(_SECTION % (("USER NKEY SEED",) * 2))
_JWT_PARTS = 3


def check_user_seed(text: str) -> str:
    """Check the nkey seed of a user. Raises ValueError."""
    if not re.fullmatch(r"SU[A-Z2-7]{56}", text):
        raise ValueError("a user's seed is SU and 56 more characters from A to Z and 2 to 7")
    raw = base64.b32decode(text + "=" * (-len(text) % 8))
    content, checksum = raw[:-_CRC_BYTES], raw[-_CRC_BYTES:]
    if binascii.crc_hqx(content, 0) != int.from_bytes(checksum, "little"):
        raise ValueError("its checksum is wrong, so it wasn't copied correctly")
    return text


def split_creds(text: str) -> tuple[str, str]:
    """Return the user JWT and the nkey seed in a .creds file. Raises ValueError."""
    jwt, seed = _JWT.search(text), _CREDS_SEED.search(text)
    if jwt is None or len(jwt[1].split(".")) != _JWT_PARTS:
        raise ValueError("it has no section with a NATS USER JWT")
    if seed is None:
        raise ValueError("it has no section with a USER NKEY SEED")
    try:
        return jwt[1], check_user_seed(seed[1])
    except ValueError as error:
        raise ValueError(f"its USER NKEY SEED is wrong: {error}") from None


# --- contexts of the `nats` command --------------------------------------------------------------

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
_NOT_POSSIBLE: Final = (
    "socks_proxy",
    "nsc",
    "user_jwt",
    "user_seed",
    "windows_cert_store",
    "windows_cert_match",
    "windows_ca_certs_match",
)
"""What decides how the command connects, but has no setting here."""

_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):")
_SECRET_SCHEMES: Final = ("file", "op", "nsc", "env", "data")
"""What the command takes for a reference to a password, rather than a password."""

_ALTERNATIVES: Final = (
    {"nats_creds_file", "nats_nkey_seed", "nats_user", "nats_password", "nats_token"},
    {"nats_tls_cert_file", "nats_tls_key_file"},
    {"nats_js_domain", "nats_js_api_prefix"},
)
"""If one of these is set elsewhere, the context's others don't count."""


def read_context(
    name: str, environ: Mapping[str, str], own: Mapping[str, object]
) -> tuple[str, Mapping[str, object]]:
    """Return a context's path, and its values that count beside a user's `own`. Raises ConfigError.

    They have the names of settings; that of `nats_nkey_seed` is a path.
    """
    path = _find_context(name, environ)
    replaced = {name for names in _ALTERNATIVES if names & own.keys() for name in names}
    if "@" in str(own.get("nats_server_url", "")):
        replaced |= _ALTERNATIVES[0]
    values = {name: value for name, value in _values_in(path).items() if name not in replaced}
    if _ALTERNATIVES[0] & own.keys() and "nats_server_url" in values:
        servers, _ = split_nats_login(nats_servers(str(values["nats_server_url"])))
        values["nats_server_url"] = ",".join(servers)
    return str(path), values


def _find_context(name: str, environ: Mapping[str, str]) -> Path:
    if not name.isprintable() or ".." in name or {"/", "\\"} & set(name):
        problem = f"found {name!r}: it has an unprintable character, a slash or .."
        raise ConfigError(_CONTEXT, problem)
    root = environ.get("XDG_CONFIG_HOME") or Path("~/.config").expanduser()
    folder = Path(root) / "nats" / "context"
    path = folder / f"{name}.json"
    if not os.path.exists(path):  # noqa: PTH110 - Path.exists raises if the name is too long
        others = ", ".join(sorted(it.stem for it in folder.glob("*.json"))) or "none"
        raise ConfigError(
            _CONTEXT,
            f"there is no context {name!r} in {folder}; found: {others}",
            remedy="list them with: nats context ls",
        )
    return path


def _values_in(path: Path) -> Mapping[str, object]:
    try:
        fields = from_json(read_text(_CONTEXT, str(path)))
    except ValueError:
        fields = None
    if not isinstance(fields, dict):
        raise ConfigError(_CONTEXT, f"{path} is no context: it isn't a JSON object")
    found = {key: value for key, value in fields.items() if value}
    unusable = [
        *(key for key in _NOT_POSSIBLE if key in found),
        *(key for key in _FILES if _scheme(found.get(key, "")) not in {"", "file"}),
        *(key for key in ("password", "token") if _scheme(found.get(key, "")) in _SECRET_SCHEMES),
    ]
    if unusable:
        raise ConfigError(
            _CONTEXT,
            f"the context in {path} has a value for {unusable[0]!r} that mnc can't use",
            remedy="log in and connect by settings of mnc instead of NATS_CONTEXT, or save a "
            f"context without {unusable[0]}",
        )
    if "jetstream_domain" in found:
        found.pop("jetstream_api_prefix", None)  # as for the command
    files = {name: _expanded(str(found[key])) for key, name in _FILES.items() if key in found}
    return {name: found[key] for key, name in _SETTINGS.items() if key in found} | files


def _scheme(reference: object) -> str:
    found = _SCHEME.match(str(reference))
    return found[1].lower() if found else ""


def _expanded(path: str) -> str:
    """Return a path as the command reads it."""
    bare = re.sub("^file://", "", path, flags=re.IGNORECASE)
    return os.path.expanduser(os.path.expandvars(bare))  # noqa: PTH111 - a text
