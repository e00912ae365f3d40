"""No parser takes a part of an unescaped password for a host, a database or an option."""

from itertools import product
from urllib.parse import quote

import pytest
from mnc_postgres.errors import LoginError
from mnc_postgres.options import parse
from mnc_postgres.urls import parse_postgres_url

from mnc.config import load_settings
from mnc.config.credentials import mask_uri, mongo_database
from mnc.errors import ConfigError
from mnc.mongo.connection.uri import parse_uri
from mnc.nats.connection.names import servers_in
from mnc.nats_login.urls import split_nats_login

_SIGNS = ("", *"@:/+%#? =[]&")

_PASSWORDS = sorted(
    {
        f"{head}{first}zq{second}zq{last}"
        for head, first, second, last in product(("", "123", "zq"), _SIGNS, _SIGNS, ("", "@"))
    }
)
"""A start that is empty or a number makes `user:start` a valid host and port."""

_VALID = {"MONGO_URI": "mongodb://h/shop", "MONGO_WATCH_COLLECTIONS": "users"}


def _mongodb(url):
    settings = load_settings(_VALID | {"MONGO_URI": url})
    uri = parse_uri(url)
    return f"{mask_uri(url)} {settings.mongo_database} {uri.options} {uri.ignored}"


def _mongodb_without_database(url):
    load_settings(_VALID | {"MONGO_URI": url, "MONGO_DATABASE": "shop"})
    return f"{mask_uri(url)} {mongo_database(url)} {parse_uri(url).options}"


def _nats(url):
    servers = load_settings(_VALID | {"NATS_SERVER_URL": url}).nats_servers
    return f"{mask_uri(url)} {split_nats_login(servers)[0]} {servers_in(servers)}"


def _postgres(url):
    return str(parse_postgres_url(url) | {"password": ""})


@pytest.mark.parametrize(
    ("printable_parts", "url"),
    [
        (_mongodb, "mongodb://user:{}@db1:27017,db2/shop?replicaSet=rs0"),
        (_mongodb, "mongodb+srv://user:{}@db.example.com/shop"),
        (_mongodb_without_database, "mongodb://user:{}@db"),
        (_nats, "nats://user:{}@nats"),
        (_nats, "wss://user:{}@nats/path"),
        (_postgres, "postgresql://user:{}@db.example.com:5432/shop?sslmode=require"),
        (_postgres, "postgres://user:{}@db"),
    ],
)
def test_a_password_stays_whole_or_the_error_says_to_encode_it(printable_parts, url):
    for password in _PASSWORDS:
        try:
            shown = printable_parts(url.format(password))
        except (ConfigError, LoginError) as error:
            shown = str(error)
            assert "percent-encode" in shown, password
        assert "zq" not in shown, password
        assert "123" not in shown, password
    printable_parts(url.format(quote("".join(_SIGNS) + ",", safe="")))


def test_a_comma_in_a_nats_password_needs_its_encoding():
    with pytest.raises(ConfigError, match="percent-encode") as caught:
        _nats("nats://user:zq,zq@nats:4222")
    assert "zq" not in str(caught.value)


@pytest.mark.parametrize(
    ("printable_parts", "url"),
    [
        (_mongodb, "mongodb://user:pass@db/shop?appName=me@eu"),
        (_mongodb, "mongodb://db:1/shop?tlsCertificateKeyFilePassword=me@eu"),
        (_mongodb, "mongodb://user:pass@db.example.com/me%40eu"),
        (_nats, "wss://proxy:443/nats?user=me@eu"),
        (_postgres, "postgresql://db:1/shop?user=me@eu"),
        (_postgres, "postgresql://user:pass@db.example.com/me%40eu"),
        (_postgres, "host=a,b port=1,2 user=me@eu password='a/b@c'"),
    ],
)
def test_an_at_sign_outside_of_the_password_is_accepted(printable_parts, url):
    assert "me@eu" in printable_parts(url)


@pytest.mark.parametrize("variable", ["NATS_SERVER_URL_FILE", "NATS_STREAM_NAME"])
@pytest.mark.parametrize("sign", " \"'?")
def test_a_url_in_the_wrong_setting_is_masked(variable, sign):
    with pytest.raises(ConfigError) as caught:
        load_settings(_VALID | {variable: f"nats://user:zq{sign}zq@nats"})
    assert "zq" not in str(caught.value)


def test_a_url_in_a_nats_context_gets_the_remedy_too(tmp_path):
    path = tmp_path / "nats/context/prod.json"
    path.parent.mkdir(parents=True)
    path.write_text('{"url": "nats://user:zq/zq@nats"}')
    own = {"NATS_CONTEXT": "prod", "XDG_CONFIG_HOME": str(tmp_path), "NATS_TOKEN": "token"}
    with pytest.raises(ConfigError, match="percent-encode"):
        load_settings(_VALID | own)


def test_the_sink_masks_the_url_after_a_misspelt_option(capsys):
    with pytest.raises(SystemExit):
        parse(["users", "--postgres_url=postgresql://user:zq@zq@db/shop"], {})
    assert "postgresql://***@db/shop" in capsys.readouterr().err
