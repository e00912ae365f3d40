"""Read credentials from variables, or from the files that variables name."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from mnc_nats_login import files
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
