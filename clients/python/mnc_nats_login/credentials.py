"""Turn the settings for authentication into options of nats-py.

The files are read and checked here. nats-py could read them itself, but an incomplete .creds file
blocks its event loop for ever, and a wrong seed ends its attempts to reconnect.
"""

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from .errors import SettingError
from .files import read_text, shown_path
from .nkeys import check_user_seed, split_creds
from .urls import split_nats_login


@dataclass(frozen=True, kw_only=True, repr=False)
class Credentials:
    """The current values of NATS_CREDS_FILE, NATS_NKEY_SEED and so on."""

    creds_file: str | None
    nkey_seed: str | None
    user: str | None
    password: str | None
    token: str | None


def login_options(servers: Sequence[str], credentials: Credentials) -> dict[str, Any]:
    """Return the options for the servers and the login. A login in a URL takes precedence.

    Raises SettingError if the .creds file or the seed can't be used.
    """
    bare, from_url = split_nats_login(servers)
    if from_url:
        # nats-py doesn't percent-decode credentials in a URL, and wouldn't use them for servers
        # that it discovers.
        user, password = from_url
        login = {"token": user} if password is None else {"user": user, "password": password}
        return {"servers": bare, **login}
    options: dict[str, Any] = {
        "servers": bare,
        "user": credentials.user,
        "password": credentials.password,
        "token": credentials.token,
    }
    if credentials.creds_file:
        jwt, seed = _read_creds(credentials.creds_file)
        options |= {"user_jwt_cb": jwt.encode, "signature_cb": partial(_sign, seed)}
    elif credentials.nkey_seed:
        options["nkeys_seed_str"] = _checked_seed(credentials.nkey_seed)
    return {name: value for name, value in options.items() if value}


def _read_creds(path: str) -> tuple[str, str]:
    text = read_text("NATS_CREDS_FILE", path)
    try:
        return split_creds(text)
    except ValueError as error:
        problem = f"{shown_path(path)} can't be used: {error}"
    raise SettingError("NATS_CREDS_FILE", problem)


def _checked_seed(seed: str) -> str:
    try:
        return check_user_seed(seed)
    except ValueError as error:
        problem = f"the seed is invalid: {error}"
    raise SettingError("NATS_NKEY_SEED", problem)


def _sign(seed: str, nonce: str) -> bytes:
    import nkeys  # noqa: PLC0415 - only needed with a .creds file

    return base64.b64encode(nkeys.from_seed(seed.encode()).sign(nonce.encode()))
