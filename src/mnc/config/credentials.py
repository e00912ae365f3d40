"""Validate and mask URIs, and read files that may contain credentials.

No error message quotes any part of such a URI or file. An unescaped `/`, `?` or `,` in a password
ends the credentials early, so that a piece of the password is taken for a host, a database or an
option, all of which are printed. Such a URI has another `@` further on, and is rejected here.
"""

import re
from collections.abc import Callable, Sequence
from typing import Final, ParamSpec, TypeVar
from urllib.parse import unquote_plus, urlsplit

from mnc.config.selection import INTERNAL_DATABASES, check_database
from mnc.errors import ConfigError
from mnc.nats_login import files
from mnc.nats_login.errors import SettingError
from mnc.nats_login.urls import PERCENT_ENCODE

_P = ParamSpec("_P")
_Result = TypeVar("_Result")

UNKNOWN_MONGO_URI: Final = "(unknown)"
"""Placeholder for MONGO_URI in commands that only connect to NATS."""

# From "://" to the last "@" before the next URI, white space or quote. Escaped characters, such as
# quotes in JSON, belong to the URI. It is better to mask too much than too little. A match must
# stop at the next "://", even an escaped one, or masking would take quadratic time.
_USER_INFO = re.compile(r'://(?:(?!\\?://)(?:\\.|[^\s"\\]))*@')

_NKEY_SEED = re.compile(r"S[A-Z][A-Z2-7]{56}")


def mask_credentials(text: str) -> str:
    """Replace each URI's `user:password`, and all nkey seeds, with `***`. Options stay."""
    return _NKEY_SEED.sub("***", _USER_INFO.sub("://***@", text))


def mask_value(text: str) -> str:
    """Like `mask_credentials`, for a single value, in which a password may contain anything."""
    before, separator, rest = text.partition("://")
    _, at, after = rest.rpartition("@")
    return mask_credentials(f"{before}{separator}***@{after}" if at else text)


def mask_uri(uri: str) -> str:
    """Mask everything but the hosts and the path of a validated URI, or of a list of them.

    Options may contain passwords. An unescaped password may contain a slash or a comma, so
    everything up to the last `@` is masked, which includes the earlier hosts of a list.
    """
    visible, question_mark, options = uri.partition("?")
    scheme, _, rest = visible.partition("://")
    if "@" in options and "/" not in rest:  # the `?` may be part of a password
        return f"{scheme}://***"
    hidden = re.sub("://.*@", "://***@", visible, flags=re.DOTALL)
    return f"{hidden}?***" if question_mark else hidden


def mongo_database(uri: str) -> str:
    """Return the database to watch in a MongoDB URI, or an empty string if it names none.

    An internal database such as `admin` is only used for authentication, so the result is empty.
    Raises ValueError if the URI is wrong. The error doesn't quote it.

    It splits the URI like pymongo: the options begin at the first `?`, the database at the first
    `/` before it, and the hosts after the last `@` before that.
    """
    if uri == UNKNOWN_MONGO_URI:
        return ""
    scheme, separator, rest = uri.partition("://")
    if not separator or scheme not in {"mongodb", "mongodb+srv"}:
        raise ValueError("the URI doesn't begin with mongodb:// or mongodb+srv://")
    location, _, options = rest.partition("?")
    authority, _, path = location.partition("/")
    problem = _problem_of_hosts(scheme, authority.rpartition("@")[2].split(","))
    # Only the value of an option may contain an @.
    names = [path, *(option.partition("=")[0] for option in re.split("[&;]", options))]
    if any("@" in name for name in names) or (problem and "@" in options):
        raise ValueError(f"the URI has an @ after a / or a ?; {PERCENT_ENCODE}")
    if problem:
        raise ValueError(problem)
    name = unquote_plus(path)
    return "" if name in {"", "$external", *INTERNAL_DATABASES} else check_database(name)


def _problem_of_hosts(scheme: str, hosts: Sequence[str]) -> str | None:
    if not all(_is_host(host) for host in hosts):
        return "a host is empty, or its port isn't a number from 1 to 65535"
    if scheme == "mongodb+srv" and (len(hosts) > 1 or ":" in hosts[0]):
        return "a mongodb+srv:// URI must have one host and no port"
    return None


def _is_host(host: str) -> bool:
    """Return whether this is a name or an address with an optional port."""
    try:
        parts = urlsplit(f"//{host}")
        return bool(parts.hostname) and parts.port != 0 and parts.netloc == host
    except ValueError:
        return False


def with_config_errors(function: Callable[_P, _Result]) -> Callable[_P, _Result]:
    """Make a function of `mnc.nats_login` raise ConfigError instead of SettingError."""

    def call(*args: _P.args, **kwargs: _P.kwargs) -> _Result:
        try:
            return function(*args, **kwargs)
        except SettingError as error:
            translated = ConfigError(error.setting, error.problem, remedy=error.remedy)
        raise translated

    return call


read_text = with_config_errors(files.read_text)
read_secret = with_config_errors(files.read_secret)
