"""Validate and mask URIs, and read files that may contain credentials.

No error message quotes any part of such a URI or file.
"""

import codecs
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import unquote, unquote_plus, urlsplit

from mnc.config.selection import INTERNAL_DATABASES, check_database
from mnc.errors import ConfigError

UNKNOWN_MONGO_URI: Final = "(unknown)"
"""Placeholder for MONGO_URI in commands that only connect to NATS."""

_WEBSOCKET_SCHEMES = ("ws", "wss")
# From "://" to the last "@" before the next URI, white space or quote. Escaped characters, such as
# quotes in JSON, belong to the URI. It is better to mask too much than too little. A match must
# stop at the next "://", even an escaped one, or masking would take quadratic time.
# attempt has to end at the next "://", even an escaped one, or masking would take quadratic time.
_USER_INFO = re.compile(r'://(?:(?!\\?://)(?:\\.|[^\s"\\]))*@')

_PLAIN_HOST = re.compile(r"localhost|[a-z0-9-]+(\.[a-z0-9-]+)+|.+:\d+")
"""What is accepted as a host without a scheme. Any other word may be a misplaced secret."""

_NKEY_SEED = re.compile(r"S[A-Z][A-Z2-7]{56}")


def mask_credentials(text: str) -> str:
    """Replace each URI's `user:password`, and all nkey seeds, with `***`. Options stay."""
    return _NKEY_SEED.sub("***", _USER_INFO.sub("://***@", text))


def mask_uri(uri: str) -> str:
    """Mask everything but the hosts and the path of a validated URI, or of a list of them.

    Options may contain passwords. An unescaped password may contain a slash or a comma, so
    everything up to the last `@` is masked, which includes the earlier hosts of a list.
    """
    visible, question_mark, options = uri.partition("?")
    scheme, _, rest = visible.partition("://")
    if "@" in options and not {"@", "/"} & set(rest):  # the `?` may be part of a password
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
    authority, _, path = rest.partition("?")[0].partition("/")
    hosts = authority.rpartition("@")[2].split(",")
    if not all(_is_host(host) for host in hosts):
        raise ValueError("a host is empty, or its port isn't a number from 1 to 65535")
    if scheme == "mongodb+srv" and (len(hosts) > 1 or ":" in hosts[0]):
        raise ValueError("a mongodb+srv:// URI must have one host and no port")
    name = unquote_plus(path)
    return "" if name in {"", "$external", *INTERNAL_DATABASES} else check_database(name)


def nats_servers(urls: str) -> tuple[str, ...]:
    """Split NATS URLs at commas and add a missing `nats://`. Raises ValueError if invalid."""
    servers = tuple(_with_scheme(url.strip()) for url in urls.split(",") if url.strip())
    if not servers:
        raise ValueError("the setting lists no server")
    for server in servers:
        _check_nats(server)
    if len({server.startswith(_WEBSOCKET_SCHEMES) for server in servers}) > 1:
        raise ValueError(
            "the setting mixes servers with and without WebSockets: use ws:// or wss:// for all "
            "servers or for none"
        )
    return servers


def split_nats_login(servers: Sequence[str]) -> tuple[list[str], tuple[str, str | None] | None]:
    """Separate NATS URLs from their credentials.

    Returns the bare URLs and the login, which is `(user, password)`, `(token, None)`, or None if no
    URL has credentials. Raises ValueError if two URLs have different credentials.
    """
    bare, logins = [], set()
    for server in servers:
        scheme, _, authority = server.partition("://")
        authority, slash, path = authority.partition("/")
        user_info, separator, host = authority.rpartition("@")
        bare.append(f"{scheme}://{host}{slash}{path}")
        if separator:
            user, colon, password = user_info.partition(":")
            logins.add((unquote(user), unquote(password) if colon else None))
    if len(logins) > 1:
        raise ValueError(
            "the servers' URLs have different credentials: use the same credentials in each URL"
        )
    return bare, next(iter(logins), None)


def _with_scheme(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    if separator:
        return f"{scheme.lower()}://{rest}"
    return f"nats://{url}" if _PLAIN_HOST.fullmatch(url) else url


def _check_nats(url: str) -> None:
    scheme, separator, rest = url.partition("://")
    if not separator or scheme not in ("nats", "tls", *_WEBSOCKET_SCHEMES):
        raise ValueError("a server's URL doesn't begin with nats://, tls://, ws:// or wss://")
    authority, _, path = rest.partition("/")
    has_path = scheme in _WEBSOCKET_SCHEMES and re.fullmatch(r"[\w./~%-]*", path, re.ASCII)
    if (path and not has_path) or not authority.isprintable() or set(" ?#").intersection(authority):
        raise ValueError(
            "a server's URL may contain only a user, a password, a host and a port; in a user "
            "name or password, percent-encode @ : / ? # [ ] %"
        )
    if not _is_host(authority.rpartition("@")[2]):
        raise ValueError("a server's host is empty, or its port isn't a number from 1 to 65535")


def _is_host(host: str) -> bool:
    """Return whether this is a name or an address with an optional port."""
    try:
        parts = urlsplit(f"//{host}")
        return bool(parts.hostname) and parts.port != 0 and parts.netloc == host
    except ValueError:
        return False


def read_text(setting: str, path: str) -> str:
    """Return a file's text: UTF-8, or UTF-16 with a byte order mark. Raises ConfigError."""
    try:
        raw = Path(path).read_bytes()
        is_utf16 = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return raw.decode("utf-16" if is_utf16 else "utf-8-sig")
    except OSError as error:
        problem = f"can't read {shown_path(path)}: {error.strerror}"
    except ValueError:  # not UTF-8, or a path with a null character
        problem = f"{shown_path(path)} isn't UTF-8 text"
    # Raise outside the `except` block, or the traceback could include the file's content.
    raise ConfigError(setting, problem)


def read_secret(setting: str, path: str) -> str:
    """Return a file's stripped text. Raises ConfigError if the file is empty or can't be read."""
    secret = read_text(setting, path).strip()
    if not secret:
        raise ConfigError(setting, f"{shown_path(path)} is empty")
    return secret


def shown_path(path: str) -> str:
    """Return "the file '<path>'" for an error message.

    A path without a slash isn't shown, because it may be a secret that was pasted by mistake.
    """
    if "/" not in path or not path.isprintable():
        return "the file that the setting names"
    return mask_credentials(f"the file {path!r}")
