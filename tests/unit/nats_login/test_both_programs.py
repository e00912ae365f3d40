"""The connector and the Postgres sink accept the same NATS URLs, and hide the same secrets."""

import ast
import sys
from pathlib import Path

import mnc_nats_login
import pytest
from mnc_postgres.errors import LoginError
from mnc_postgres.nats_connection import _options
from mnc_postgres.options import parse
from tests.support.credentials import Operator, UserKey

from mnc.config import load_settings
from mnc.errors import ConfigError
from mnc.nats.connection.security import connect_options
from mnc.nats_login.nkeys import split_creds


def _connector(variables):
    others = {"MONGO_URI": "mongodb://h/shop", "MONGO_WATCH_COLLECTIONS": "users"}
    settings = load_settings(others | variables)
    return connect_options(settings.nats_servers, settings)


def _sink(variables):
    return _options(parse(["users"], variables).nats_url(), variables)


@pytest.fixture(params=[_connector, _sink])
def options_for(request):
    """Return a function that gives a program's options for nats-py, with the secrets read."""

    def options_for(**variables):
        options = request.param(variables)
        secrets = options.keys() & {"password", "token"}
        return options | {name: options[name]() for name in secrets if callable(options[name])}

    return options_for


@pytest.mark.parametrize(
    ("url", "servers", "login"),
    [
        ("nats://h:4222, TLS://[::1],", ["nats://h:4222", "tls://[::1]"], ()),
        ("nats", ["nats://nats"], ()),
        ("NATS_1.Example.com", ["nats://NATS_1.Example.com"], ()),
        ("[::1]", ["nats://[::1]"], ()),
        ("u:p@h", ["nats://h"], ("u", "p")),
        ("nats://h/path?x=y#z", ["nats://h/path?x=y#z"], ()),
        ("wss://h/nats?region=eu", ["wss://h/nats?region=eu"], ()),
        ("wss://h:443/?user=me@eu", ["wss://h:443/?user=me@eu"], ()),
        ("ws://h/a:b+c", ["ws://h/a:b+c"], ()),
        ("nats://u:two words@h", ["nats://h"], ("u", "two words")),
        ("nats://u:p@ss%2F@h", ["nats://h"], ("u", "p@ss/")),
        ("nats://u:@h", ["nats://h"], ("u", "")),
        ("nats://:@h", ["nats://h"], ()),
        ("nats://h,nats://t%3Ak@i", ["nats://h", "nats://i"], ("t:k",)),
        ("nats://u:first@h,nats://u:second@i", ["nats://h", "nats://i"], ("u", "first")),
    ],
)
def test_a_url_means_the_same_to_both_programs(options_for, url, servers, login):
    options = options_for(NATS_SERVER_URL=url)
    assert options["servers"] == servers
    assert tuple(options[key] for key in ("user", "password", "token") if key in options) == login


@pytest.mark.parametrize(
    "url",
    [
        ",",
        "http://zq",
        "ws://zq,nats://zq",
        "nats://zq nats://zq",
        "nats://zq:0",
        "nats://u:zq/zq@h",
        "nats://u:1?zq=zq@h",
        "wss://u:1#zq@h",
        "nats://u:zq,zq@h",
    ],
)
def test_both_programs_reject_an_invalid_url_without_quoting_it(options_for, url):
    with pytest.raises((ConfigError, LoginError), match="server") as caught:
        options_for(NATS_SERVER_URL=url)
    assert "zq" not in str(caught.value)


@pytest.mark.parametrize(
    ("variable", "secret"),
    [
        ("NATS_SERVER_URL", UserKey().seed),
        ("NATS_SERVER_URL", split_creds(Operator().creds())[0]),
        ("NATS_SERVER_URL_FILE", "wss://proxy/nats?key=secret"),
        ("NATS_TOKEN_FILE", "c2Vj/cmV0"),
    ],
    ids=["seed", "JWT", "URL", "base64"],
)
def test_a_secret_in_the_wrong_setting_is_rejected_and_not_shown(options_for, variable, secret):
    with pytest.raises((ConfigError, LoginError)) as caught:
        options_for(**{variable: secret})
    assert secret[-6:] not in str(caught.value)


def test_the_shared_modules_import_neither_program_nor_its_dependencies():
    """Otherwise, one program would only work where the other is installed too."""
    imported = set()
    for path in Path(mnc_nats_login.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.level != 1:
                imported.add("." * node.level + (node.module or ""))
    packages = {name.partition(".")[0] for name in imported}
    assert packages - sys.stdlib_module_names == {"nats", "nkeys", "wsproto"}
