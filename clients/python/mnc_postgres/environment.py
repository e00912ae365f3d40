"""Read settings from variables, from the files that variables name, and from NATS_CONTEXT."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from mnc_nats_login import files
from mnc_nats_login.context import read_context
from mnc_nats_login.errors import SettingError

from mnc_postgres.errors import LoginError


@contextmanager
def as_login_error() -> Iterator[None]:
    """Turn a SettingError of `mnc_nats_login` into a LoginError."""
    try:
        yield
    except SettingError as error:
        raise LoginError(str(error)) from None


def read_secret(environment: Mapping[str, str], variable: str) -> str:
    """Return a variable, or else the text of the file in `<variable>_FILE`, or an empty string.

    Call this at each login, so that credentials can be rotated. Raises LoginError.
    """
    path = environment.get(f"{variable}_FILE")
    if environment.get(variable) or not path:
        return environment.get(variable, "")
    with as_login_error():
        return files.read_secret(f"{variable}_FILE", path)


def with_context(environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment with the values of NATS_CONTEXT, if that is set. Raises LoginError."""
    if not environment.get("NATS_CONTEXT"):
        return environment
    own = {name.lower(): value for name, value in environment.items() if value}
    own = {name.removesuffix("_file"): "" for name in own} | own  # a secret's file sets it, too
    with as_login_error():
        _, values = read_context(environment["NATS_CONTEXT"], environment, own)
    variables = {name.upper(): str(value) for name, value in values.items() if name not in own}
    if "NATS_NKEY_SEED" in variables:
        variables["NATS_NKEY_SEED_FILE"] = variables.pop("NATS_NKEY_SEED")
    return {**environment, **variables}
