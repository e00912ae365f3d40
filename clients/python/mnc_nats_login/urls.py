"""Parse the URLs of NATS servers. No error quotes any part of a URL.

An unescaped `/`, `?` or `#` in a password ends the credentials early, so that a piece of the
password is taken for a host or a port, which are printed. Such a URL has another `@` further on,
and is rejected here.
"""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import unquote, urlsplit

WEBSOCKET_PORTS: Final = {"ws": 80, "wss": 443}
"""The default port for each scheme of a WebSocket URL."""

PERCENT_ENCODE: Final = (
    "in a user name or password, percent-encode @ : / ? # [ ] % + , and spaces, as in %40 for @"
)
"""The remedy for a URL whose credentials can't be told apart from the rest."""

_SEED_OR_JWT: Final = re.compile(r"S[A-Z][A-Z2-7]{56}|eyJ[\w-]+\.eyJ[\w-]+\.[\w-]+")
"""Secrets that would pass for a host name, and so be sent to DNS."""


def nats_servers(urls: str) -> tuple[str, ...]:
    """Split NATS URLs at commas and add a missing `nats://`. Raises ValueError if invalid."""
    servers = tuple(_with_scheme(url.strip()) for url in urls.split(",") if url.strip())
    if not servers:
        raise ValueError("the setting lists no server")
    for server in servers:
        if problem := _problem_of(server):
            raise ValueError(f"{problem}; {PERCENT_ENCODE}" if "@" in urls else problem)
    if len({urlsplit(server).scheme in WEBSOCKET_PORTS for server in servers}) > 1:
        raise ValueError(
            "the setting mixes servers with and without WebSockets: use ws:// or wss:// for all "
            "servers or for none"
        )
    return servers


def split_nats_login(servers: Sequence[str]) -> tuple[list[str], tuple[str, str | None] | None]:
    """Separate valid NATS URLs from their credentials.

    Returns the bare URLs and the login, which is `(user, password)`, `(token, None)`, or None if no
    URL has credentials. The first URL with credentials provides the login for all servers.
    """
    urls = [urlsplit(server) for server in servers]
    bare = [url._replace(netloc=url.netloc.rpartition("@")[2]).geturl() for url in urls]
    for url in urls:
        if url.username:
            return bare, (unquote(url.username), url.password and unquote(url.password))
    return bare, None


def hint_after_rejection(url: str) -> str:
    """Return what to add to the error about a rejected login, if decoding may have caused it."""
    has_escape = "%" in url.rpartition("@")[0]
    return "; if the password itself contains a %, percent-encode it as %25" if has_escape else ""


def _with_scheme(url: str) -> str:
    scheme, separator, rest = url.partition("://")
    if separator:
        return f"{scheme.lower()}://{rest}"
    return url if _SEED_OR_JWT.fullmatch(url) else f"nats://{url}"


def _problem_of(server: str) -> str | None:
    if not server.startswith(("nats://", "tls://", "ws://", "wss://")):
        return "a server's URL doesn't begin with nats://, tls://, ws:// or wss://"
    try:
        url = urlsplit(server)
    except ValueError:
        return "a server's URL has brackets that don't enclose an IPv6 address"
    # The proxy of a WebSocket may need a parameter with an `@` in its value. Without a path,
    # `wss://user:12?a=b@host` looks the same, and its password would become the port.
    has_parameters = url.scheme in WEBSOCKET_PORTS and url.path
    query = url.query.partition("=")[0] if has_parameters else url.query
    if "@" in url.path + query + url.fragment:
        return "a server's URL has an @ after a /, a ? or a #"
    if not url.hostname or not url.hostname.isprintable() or " " in url.hostname:
        return "a server's host is empty, or contains a space or an unprintable character"
    try:
        has_valid_port = url.port != 0
    except ValueError:
        has_valid_port = False
    return None if has_valid_port else "a server's port isn't a number from 1 to 65535"
