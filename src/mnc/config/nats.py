"""The settings for connecting to NATS: authentication, TLS and JetStream's domain or prefix."""

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, SecretStr, ValidationInfo, field_validator

from mnc.config.collection import Allowed
from mnc.errors import ConfigError
from mnc.nats_login.nkeys import check_user_seed
from mnc.nats_login.urls import nats_servers, split_nats_login

_SUBJECT_PART = r"[^\s.*>]+"
"""A token of a subject."""

_LOGINS = ("nats_creds_file", "nats_nkey_seed", "nats_user", "nats_token")
_PARTNERS = {"nats_password": "nats_user", "nats_tls_key_file": "nats_tls_cert_file"}

_Text = Annotated[str | None, Field(min_length=1)]


class NatsSecurity(BaseModel):
    """The settings for authentication, TLS and access to JetStream.

    At most one authentication method may be set. A user requires a password, and a client
    certificate requires its key. The contents of files are validated when they are used.

    The manual lists all of these under `Group.CONNECTION`.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    nats_context: Annotated[str | None, Allowed("a name listed by nats context ls")] = None
    """A context of the nats CLI to take the connection settings from. mnc's own settings take
    precedence."""
    nats_creds_file: Annotated[_Text, Allowed("the path of a .creds file")] = None
    """A .creds file with the user JWT and nkey seed to authenticate with."""
    nats_nkey_seed: Annotated[SecretStr | None, Allowed("58 characters that begin with SU")] = None
    """The nkey seed to authenticate with."""
    nats_user: Annotated[_Text, Allowed("a name")] = None
    """The user to authenticate as, with NATS_PASSWORD."""
    nats_password: Annotated[
        SecretStr | None, Field(min_length=1, validate_default=True), Allowed("a password")
    ] = None
    """The password of NATS_USER."""
    nats_token: Annotated[SecretStr | None, Field(min_length=1), Allowed("a token")] = None
    """The token to authenticate with."""
    nats_inbox_prefix: Annotated[
        str,
        Field(pattern=r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*$", max_length=100),
        Allowed("up to 100 letters, digits, _ and -, and dots between them"),
    ] = "_INBOX"
    """The prefix of reply subjects. The user needs permission to subscribe to them."""
    nats_js_domain: Annotated[
        str | None,
        Field(pattern=rf"^{_SUBJECT_PART}$"),
        Allowed("the JetStream domain configured on the server that hosts the stream"),
    ] = None
    """The JetStream domain of the stream, for leaf node setups. Defaults to the domain of the
    server that mnc connects to."""
    nats_js_api_prefix: Annotated[
        str | None,
        Field(pattern=rf"^{_SUBJECT_PART}(\.{_SUBJECT_PART})*\.?$"),
        Allowed("a prefix such as JS.store.API, if the account imports JS.store.API.>"),
    ] = None
    """The JetStream API prefix, if the stream is in another account. Defaults to $JS.API."""
    nats_tls_ca_file: Annotated[
        _Text, Allowed("the path of a PEM file with one or more certificates")
    ] = None
    """The certificate authorities to trust for server certificates. Defaults to the system's."""
    nats_tls_cert_file: Annotated[_Text, Allowed("the path of a PEM file with a certificate")] = (
        None
    )
    """The client certificate for mutual TLS, followed by any intermediate certificates."""
    nats_tls_key_file: Annotated[
        str | None,
        Field(min_length=1, validate_default=True),
        Allowed("the path of a PEM file with a private key that is not encrypted"),
    ] = None
    """The private key of NATS_TLS_CERT_FILE."""
    nats_tls_hostname: Annotated[_Text, Allowed("a host name or an IP address")] = None
    """The host name to expect in server certificates. Defaults to the host in NATS_SERVER_URL."""
    nats_tls_handshake_first: Annotated[
        bool, Allowed("true or false, matching handshake_first in the server configuration")
    ] = False
    """Whether the TLS handshake comes before the server's INFO message."""

    _secret_files: Mapping[str, Callable[[], str]] = {}
    """For each secret that came from a file, a function that rereads the file."""

    def model_post_init(self, context: object, /) -> None:
        """Keep the functions that reread secrets, which `load.py` passes as pydantic's context."""
        if isinstance(context, Mapping):
            self._secret_files = context

    @property
    def nats_login(self) -> str | None:
        """The name of the setting that selects the authentication method, or None."""
        return login_setting(dict(self))

    @property
    def js_api_prefix(self) -> str:
        """The JetStream API prefix, without a trailing dot."""
        if self.nats_js_domain is not None:
            return f"$JS.{self.nats_js_domain}.API"
        return (self.nats_js_api_prefix or "$JS.API").removesuffix(".")

    def secret_now(self, field: str) -> str | None:
        """Return a secret's current value, rereading its file if it has one. Raises ConfigError."""
        if read := self._secret_files.get(field):
            return read()
        secret = getattr(self, field)
        return secret.get_secret_value() if isinstance(secret, SecretStr) else None

    def servers_now(self, servers: Sequence[str]) -> Sequence[str]:
        """Reread NATS_SERVER_URL from its file, or return `servers` if it didn't come from one.

        Raises ConfigError if the file can't be read, or its new value is invalid.
        """
        read = self._secret_files.get("nats_server_url")
        if read is None:
            return servers
        try:
            return checked_servers(read(), login=self.nats_login)
        except ValueError as error:
            problem = str(error)
        raise ConfigError("NATS_SERVER_URL", f"the new value in its file is invalid: {problem}")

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
        if partner not in info.data:  # the partner is invalid, and is reported separately
            return value
        if value is None and info.data[partner] is not None:
            raise ValueError(f"{partner.upper()} requires this setting")
        if value is not None and info.data[partner] is None:
            raise ValueError(f"this setting needs {partner.upper()}")
        return value

    @field_validator("nats_nkey_seed")
    @classmethod
    def _is_a_users_seed(cls, value: SecretStr | None) -> SecretStr | None:
        if value is not None:
            check_user_seed(value.get_secret_value())
        return value


def checked_servers(urls: str, *, login: str | None) -> Sequence[str]:
    """Parse NATS_SERVER_URL, given the result of `login_setting`. Raises ValueError."""
    servers = nats_servers(urls)
    _, credentials = split_nats_login(servers)
    if credentials and login:
        raise ValueError(f"the URL contains credentials, and {login} is set too; keep one of them")
    return servers


def login_setting(values: Mapping[str, object]) -> str | None:
    """Return the name of the first authentication setting that is set in `values`, or None."""
    return next((field.upper() for field in _LOGINS if values.get(field) is not None), None)
