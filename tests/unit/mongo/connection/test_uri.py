"""URIs as applications and platforms have them."""

import pytest
from structlog.testing import capture_logs

from mnc.config import find_setting_warnings, load_settings
from mnc.errors import ConfigError
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.uri import parse_uri

_WATCHED = {"MONGO_WATCH_COLLECTIONS": "users"}


@pytest.mark.parametrize(
    "option",
    [
        "maxLifeTimeMS=1800000",  # Java
        "maxIdleTimeMS=0",
        "waitQueueTimeoutMS=0",
        "uuidRepresentation=JAVA_LEGACY",
        "streamType=netty",
        "useNewUrlParser=true",  # Node.js
        "autoSelectFamilyAttemptTimeout=250",
        "minHeartbeatFrequencyMS=500",
        "connect=replicaSet",  # .NET
        "waitQueueSize=500",
        "zstdCompressionLevel=6",  # Go
        "serverSelectionTryOnce=false",  # C and PHP
        "3t.uriVersion=3",
    ],
)
def test_options_of_other_drivers_are_ignored_and_logged(option):
    """The options around them still apply."""
    with capture_logs() as logs:
        uri = f"mongodb://h/shop?replicaSet=rs0&{option}&appName=shop"
        client = MongoConnection(uri, app_name="test").client
    assert client.options.replica_set_name == "rs0"
    assert client.options.pool_options.metadata["application"]["name"] == "shop"
    (line,) = logs
    assert line["event"] == "mongo.option_ignored"
    assert option.partition("=")[0] in line["reason"]


@pytest.mark.parametrize(
    ("given", "passed_on"),
    [
        ("connect=direct", "directConnection=true"),
        ("readPreference=SECONDARYPREFERRED", "readPreference=secondaryPreferred"),
        ("ssl=True", "ssl=true"),
        ("w=1&w=1&", "w=1"),
        ("w=1;tls=true&appName=a", "w=1&tls=true&appName=a"),
        (
            "readPreferenceTags=a:b&readPreferenceTags=",
            "readPreferenceTags=a:b&readPreferenceTags=",
        ),
    ],
)
def test_spellings_of_other_drivers_are_translated(given, passed_on):
    """These options matter, so ignoring them would be wrong."""
    assert parse_uri(f"mongodb://h/?{given}").text == f"mongodb://h/?{passed_on}"


@pytest.mark.parametrize(
    "option",
    [
        "tlsCaFiel=ca.pem",
        "tls=ture",
        "tls",
        "proxyHost=socks",
        "sslInvalidHostNameAllowed=true",
        "connectTimeoutMS=soon",
        "heartbeatFrequencyMS=0",
        "replicaSet=other",
    ],
)
def test_a_rejected_option_is_named(option):
    """Ignoring it could leave a connection unencrypted, or lead to other servers."""
    with pytest.raises(ConfigError, match=f"the option {option.partition('=')[0]} "):
        parse_uri(f"mongodb://user:pass@h/shop?replicaSet=rs0&{option}")


@pytest.mark.parametrize(
    "uri",
    [
        "mongodb://user:123?hunter2=x@h/shop",
        "mongodb://h/shop?tlsCertificateKeyFilePassword=a&hunter2=x",
        "mongodb://h/shop?authMechanismProperties=AWS_SESSION_TOKEN:a;hunter2",
    ],
)
def test_a_part_of_a_password_is_not_taken_for_a_name(uri):
    """Without percent-encoding, the end of a password looks like an option."""
    with pytest.raises(ConfigError, match="option number") as caught:
        parse_uri(uri)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("path", ["", "/", "/admin", "/$external", "/accounts"])
def test_mongo_database_takes_precedence_over_the_uri(path):
    """Atlas and MongoDB's Kubernetes operator generate URIs with /admin or with no database."""
    environ = {**_WATCHED, "MONGO_URI": f"mongodb://h{path}", "MONGO_DATABASE": "shop"}
    settings = load_settings(environ)
    assert settings.mongo_database == settings.selections.home == "shop"


@pytest.mark.parametrize(
    ("path", "database", "said"),
    [
        ("/admin", "", "URI has no database"),
        ("", "", "URI has no database"),
        ("/shop", "admin", "support change streams"),
        ("/shop", "a.b", "not a valid database name"),
    ],
)
def test_a_database_that_can_be_watched_is_required(path, database, said):
    """The error names the setting that provides it."""
    with pytest.raises(ConfigError, match=said) as caught:
        load_settings({**_WATCHED, "MONGO_URI": f"mongodb://h{path}", "MONGO_DATABASE": database})
    assert "MONGO_DATABASE" in str(caught.value)


@pytest.mark.parametrize(
    ("rotated", "said"),
    [
        ("mongodb://u:hunter2@h/crm", "doesn't name the database shop"),
        ("mongodb://u:hunter2@h/admin", "doesn't name the database shop"),
        ("u:hunter2@h/shop", "doesn't begin with mongodb://"),
        ("", "is empty"),
    ],
)
def test_a_rotated_uri_must_be_for_the_same_database(tmp_path, rotated, said):
    """Subjects and checkpoints depend on the database, so changing it takes a restart."""
    secret = tmp_path / "uri"
    secret.write_text("mongodb://u:old@h/shop")
    settings = load_settings({**_WATCHED, "MONGO_URI_FILE": str(secret)})
    secret.write_text(rotated)
    with pytest.raises(ConfigError, match=said) as caught:
        settings.mongo_uri_now()
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(("path", "warns"), [("/crm", True), ("/shop", False), ("/admin", False)])
def test_overriding_a_database_that_could_be_watched_is_a_warning(path, warns):
    """Applications use a variable of the same name, and may share their environment with mnc."""
    environ = {**_WATCHED, "MONGO_URI": f"mongodb://h{path}", "MONGO_DATABASE": "shop"}
    problems = [
        warning.problem for warning in find_setting_warnings(environ, load_settings(environ))
    ]
    assert any("shop is watched instead of crm" in it for it in problems) == warns
